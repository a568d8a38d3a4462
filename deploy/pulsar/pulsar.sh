#!/usr/bin/env bash
# Runs a standalone Pulsar for development, tests and CI. See `pulsar.sh --help`.
set -euo pipefail

readonly VERSION_DEFAULT=4.0.7 JAVA_MIN=25
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd -P)
root=$(cd "$here/../.." && pwd -P)
readonly here root

# Sets the variables that depend on the version of Pulsar.
use_version() {
  version=$1 major=${1%%.*} image="apachepulsar/pulsar:$1"
  cache=${TIDEGATE_PULSAR_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/tidegate/pulsar-$version}
  [[ -z ${TIDEGATE_PULSAR_CACHE:-} || $version == "$VERSION_DEFAULT" ]] || cache=${cache%/}-$version
}
use_version $VERSION_DEFAULT

# Before 2.11, a standalone Pulsar keeps its metadata in ZooKeeper. Later versions use RocksDB.
needs_zookeeper() { [[ $1 == 2.10.* || -n ${opt[zookeeper-port]} ]]; }

# A start takes 5 to 15 s; recovery after a kill under load on a slow disk takes longer.
readonly READY_SECONDS_DEFAULT=120
# A clean stop takes 1 to 3 s. After this timeout it is killed, which the settings in broker.conf make safe.
readonly STOP_SECONDS=30
# How long to wait for another process to download about 240 MB over a slow link.
readonly FETCH_LOCK_SECONDS=1800

readonly EXIT_NOT_RUNNING=3 EXIT_USAGE=64 EXIT_MISSING=69 EXIT_INTERNAL=70 EXIT_TEMPORARY=75

help() {
  cat <<HELP
Runs a standalone Apache Pulsar on this machine, without containers.

usage: pulsar.sh COMMAND [OPTIONS]

  start     start Pulsar, wait until it is usable and print its addresses; does nothing if it is running
  stop      stop gracefully, or kill -9 after $STOP_SECONDS s; keeps the data
  kill      kill -9 immediately, for fault tests; keeps the data
  restart   stop, then start with the options of the last start
  status    exit with 0 if Pulsar is running, otherwise with $EXIT_NOT_RUNNING
  logs      print the end of the log (--lines N, --follow)
  env       print PULSAR_SERVICE_URL and others for: eval "\$(pulsar.sh env)"
  fetch     only download Pulsar (240 MB, once per machine) into
            $cache
            and create a Java class archive there, which halves the work of later starts
            (--no-archive skips that; it costs more than a few starts save)

instance options
  --name NAME         instance and cluster name (default: standalone)
  --dir DIR           directory for data, logs and PID (default: .work/pulsar/NAME in the repository)

start options (saved in DIR: a later start or restart needs only --name or --dir)
  --version X.Y.Z     version of Pulsar, 2.10 or later (default: $VERSION_DEFAULT); also for fetch
  --port N            binary protocol (default: 6650)
  --web-port N        admin REST (default: 8080)
  --bookie-port N     bookie port (default: 3181)
  --zookeeper-port N  keep the metadata in ZooKeeper on this port, so that other brokers can join
  --join N            run only a broker, in the cluster whose ZooKeeper has port N; give it the same --name
  --conf KEY=VALUE    a broker or bookie setting, on top of broker.conf; may be repeated
  --heap SIZE         size of the Java heap, and of direct memory (default: 512m)
  --tls-port N, --tls-web-port N, --tls-cert FILE, --tls-key FILE, --tls-ca FILE
                      also serve TLS (PEM files); to require client certificates: --conf tlsRequireTrustedClientCertOnConnect=true
  --admin-token FILE  token for the readiness check, if --conf enables authentication
  --log-level LEVEL   info, debug, warn (default: info)
  --quick             for tests: halves the startup work, but handles messages more slowly (C1 compiler only)

for this start only
  --fresh             delete the instance's data first
  --wait SECONDS      how long start waits (default: $READY_SECONDS_DEFAULT)
  --via HOW           home, maven or container (default: the first available)
  --no-install        never install Debian packages, even as root

sources of Pulsar, in order of preference (home and maven need Java $JAVA_MIN or later)
  home        PULSAR_HOME, an unpacked Pulsar; with --version, only if it has that version
  maven       the jars of pulsar-broker through Maven
  container   docker or podman with $image

examples
  pulsar.sh start
  pulsar.sh start --name east --port 16650 --web-port 18080 --bookie-port 13181
  pulsar.sh kill --name east && pulsar.sh start --name east
  pulsar.sh restart --name east --version 4.2.4
  pulsar.sh start --conf allowAutoTopicCreation=true --fresh

exit codes: 0 success, $EXIT_NOT_RUNNING not running, $EXIT_USAGE usage error, $EXIT_MISSING Java, Maven or Pulsar missing,
            $EXIT_TEMPORARY port in use or not ready in time, $EXIT_INTERNAL other
HELP
}

say() { printf 'pulsar: %s\n' "$*" >&2; }
die() {
  local code=$1
  shift
  printf 'pulsar: error: %s\n' "$*" >&2
  exit "$code"
}

# ---- options ------------------------------------------------------------------------------------------------------

name='' dir='' fresh=no wait_seconds=$READY_SECONDS_DEFAULT via='' install=yes lines=60 follow=no with_archive=yes
# Options saved per instance. An empty value means the saved value, or else the default.
declare -A opt=()
readonly REMEMBERED="name version port web-port bookie-port zookeeper-port join heap tls-port tls-web-port tls-cert tls-key tls-ca admin-token log-level quick"
declare -A defaults=([port]=6650 [web-port]=8080 [bookie-port]=3181 [heap]=512m [log-level]=info)
given_conf=() conf=()

check_number() { [[ $2 =~ ^[0-9]+$ && ${#2} -le 5 ]] && (($2 >= 1 && $2 <= 65535)) || die $EXIT_USAGE "$1 requires a number from 1 to 65535, not '$2'"; }

set_option() {
  local key=${1#--} value=$2
  case $1 in
    --name)
      [[ $value =~ ^[A-Za-z0-9][A-Za-z0-9_-]{0,63}$ ]] || die $EXIT_USAGE "--name requires letters, digits, - and _, not '$value'"
      name=$value
      ;;
    --dir) dir=$value ;;
    --version)
      [[ $value =~ ^(2\.1[01]|[3-9]\.[0-9]+)\.[0-9]+$ ]] || die $EXIT_USAGE "--version requires a release from 2.10 on, such as $VERSION_DEFAULT, not '$value'"
      opt[$key]=$value
      ;;
    --conf)
      [[ $value =~ ^[A-Za-z0-9_.-]+= ]] || die $EXIT_USAGE "--conf requires KEY=VALUE, not '$value'"
      [[ $value != *$'\n'* ]] || die $EXIT_USAGE "--conf requires one line: ${value%%=*}"
      given_conf+=("$value")
      ;;
    --port | --web-port | --bookie-port | --zookeeper-port | --join | --tls-port | --tls-web-port)
      check_number "$1" "$value"
      opt[$key]=$value
      ;;
    --heap)
      [[ $value =~ ^[0-9]+[mMgG]$ ]] || die $EXIT_USAGE "--heap requires a size such as 512m or 2g, not '$value'"
      opt[$key]=$value
      ;;
    --tls-cert | --tls-key | --tls-ca | --admin-token)
      [[ -r $value ]] || die $EXIT_USAGE "$1: cannot read '$value'"
      opt[$key]=$(cd "$(dirname "$value")" && pwd -P)/$(basename "$value")
      ;;
    --log-level)
      [[ $value =~ ^(trace|debug|info|warn|error)$ ]] || die $EXIT_USAGE "--log-level requires debug, info, warn or error, not '$value'"
      opt[$key]=$value
      ;;
    --wait) check_number "$1" "$value" && wait_seconds=$value ;;
    --lines) check_number "$1" "$value" && lines=$value ;;
    --via)
      [[ $value =~ ^(home|maven|container)$ ]] || die $EXIT_USAGE "--via requires home, maven or container, not '$value'"
      via=$value
      ;;
    *) die $EXIT_USAGE "unknown option $1 (pulsar.sh --help)" ;;
  esac
}

parse() {
  while (($#)); do
    case $1 in
      -h | --help) help && exit 0 ;;
      --fresh) fresh=yes && shift ;;
      --quick) opt[quick]=yes && shift ;;
      --no-install) install=no && shift ;;
      --no-archive) with_archive=no && shift ;;
      -f | --follow) follow=yes && shift ;;
      --*=*) set_option "${1%%=*}" "${1#*=}" && shift ;;
      --name | --dir | --version | --conf | --port | --web-port | --bookie-port | --zookeeper-port | --join | --heap | --tls-* | --admin-token | --log-level | --wait | --lines | --via)
        (($# >= 2)) || die $EXIT_USAGE "$1 requires a value (pulsar.sh --help)"
        set_option "$1" "$2" && shift 2
        ;;
      -*) die $EXIT_USAGE "unknown option $1 (pulsar.sh --help)" ;;
      *) die $EXIT_USAGE "unexpected argument '$1' (pulsar.sh --help)" ;;
    esac
  done
}

locate() {
  [[ -n $dir ]] || dir="$root/.work/pulsar/${name:-standalone}"
  [[ $dir == /* ]] || dir="$PWD/$dir"
  # Normalize the path, because it is used to identify the process.
  dir=$(realpath -m -- "$dir" 2>/dev/null || printf '%s' "${dir%/}")
  # Java splits some of its arguments at these, and the generated file is read as properties.
  [[ $dir =~ ^[A-Za-z0-9_./+@%=-]+$ ]] || die $EXIT_USAGE "--dir: '$dir' contains characters that Pulsar does not support in a path; use a different --dir"
}

# Fills opt and conf from the command line, then the saved options, then the defaults.
recall() {
  local line key value
  declare -A remembered=() conf_of=()
  local remembered_conf=() order=()
  if [[ -f $dir/options ]]; then
    while IFS= read -r line; do
      key=${line%%=*} value=${line#*=}
      if [[ $key == conf ]]; then remembered_conf+=("$value"); else remembered[$key]=$value; fi
    done <"$dir/options"
  fi
  if [[ -n $name && -n ${remembered[name]:-} && $name != "${remembered[name]}" && $fresh == no ]]; then
    die $EXIT_USAGE "$dir belongs to '${remembered[name]}', not '$name'; use a different --dir (or start --fresh)"
  fi
  opt[name]=${name:-${remembered[name]:-standalone}}
  for key in $REMEMBERED; do
    opt[$key]=${opt[$key]:-${remembered[$key]:-${defaults[$key]:-}}}
  done
  name=${opt[name]}
  use_version "${opt[version]:-$VERSION_DEFAULT}"
  if [[ $fresh == no && -d $dir/data/$(needs_zookeeper "$version" && echo metadata || echo zookeeper) ]]; then
    die $EXIT_USAGE "Pulsar $version cannot read the metadata in $dir, because only 2.10 and --zookeeper-port use ZooKeeper; use a different --dir or start --fresh"
  fi
  # The bookie's port is part of its identity, written into every ledger's metadata.
  if [[ -d $dir/data && $fresh == no && -n ${remembered[bookie-port]:-} && ${remembered[bookie-port]} != "${opt[bookie-port]}" ]]; then
    die $EXIT_USAGE "the data in $dir was written with --bookie-port ${remembered[bookie-port]}; keep it or start --fresh"
  fi
  [[ $fresh == no ]] || remembered_conf=()
  for line in ${remembered_conf[@]+"${remembered_conf[@]}"} ${given_conf[@]+"${given_conf[@]}"}; do
    [[ -n ${conf_of[${line%%=*}]+x} ]] || order+=("${line%%=*}")
    conf_of[${line%%=*}]=${line#*=}
  done
  conf=()
  for key in ${order[@]+"${order[@]}"}; do conf+=("$key=${conf_of[$key]}"); done
}

# Like recall, for a running instance: uses the options that it was started with and ignores new ones.
recall_running() {
  local key line other=no
  declare -A given=()
  for key in "${!opt[@]}"; do given[$key]=${opt[$key]}; done
  local wanted=(${given_conf[@]+"${given_conf[@]}"})
  opt=() given_conf=()
  [[ $fresh == no ]] || other=yes
  fresh=no
  recall
  for key in "${!given[@]}"; do [[ ${given[$key]} == "${opt[$key]}" ]] || other=yes; done
  for line in ${wanted[@]+"${wanted[@]}"}; do grep -qxF -- "$line" "$dir/generated.conf" || other=yes; done
  [[ $other == no ]] || say "already running with different options; use restart to apply the new ones"
}

remember() {
  local key line
  {
    for key in $REMEMBERED; do [[ -z ${opt[$key]} ]] || printf '%s=%s\n' "$key" "${opt[$key]}"; done
    for line in ${conf[@]+"${conf[@]}"}; do printf 'conf=%s\n' "$line"; done
  } >"$dir/options.new"
  mv -f "$dir/options.new" "$dir/options"
}

service_url() { printf 'pulsar://127.0.0.1:%s' "${opt[port]}"; }
admin_url() { printf 'http://127.0.0.1:%s' "${opt[web-port]}"; }

# ---- the process --------------------------------------------------------------------------------------------------
# Exactly one of these exists: DIR/pid with the process ID, or DIR/container with the engine and the container name.

engine_of() { cut -d' ' -f1 "$dir/container"; }
container_of() { cut -d' ' -f2 "$dir/container"; }

# Prints the PID of the running instance, or fails. Ignores a PID that another process has reused after a reboot.
running_pid() {
  local pid state
  if [[ -f $dir/container ]]; then
    state=$("$(engine_of)" inspect -f '{{.State.Running}} {{.State.Pid}}' "$(container_of)" 2>/dev/null) || return 1
    [[ $state == true\ * ]] && printf '%s\n' "${state#* }"
    return
  fi
  [[ -f $dir/pid ]] || return 1
  pid=$(<"$dir/pid")
  [[ $pid =~ ^[0-9]+$ ]] || return 1
  alive "$pid" && ps -ww -o args= -p "$pid" 2>/dev/null | grep -qF -- " $dir/generated.conf" || return 1
  printf '%s\n' "$pid"
}

# A killed process first loses its arguments, then its ports, and in between is a zombie that still has threads. A zombie
# without threads has exited; in a container without an init process, it may never be reaped.
alive() {
  local state
  state=$(ps -o stat= -p "$1" 2>/dev/null) && [[ $state != Z* || $state == *l* ]]
}

signal() { # TERM, QUIT or KILL
  local pid
  if [[ -f $dir/container ]]; then
    "$(engine_of)" kill --signal "$1" "$(container_of)" >/dev/null 2>&1 || true
  elif pid=$(running_pid); then
    signalled=$pid
    kill -s "$1" "$pid" 2>/dev/null || true
  fi
}
signalled=''

wait_gone() { # seconds
  local end=$((SECONDS + $1))
  while running_pid >/dev/null || { [[ -n $signalled ]] && alive "$signalled"; }; do
    ((SECONDS < end)) || return 1
    sleep 0.1
  done
  if [[ -f $dir/container ]]; then "$(engine_of)" rm -f "$(container_of)" >/dev/null 2>&1 || true; fi
  rm -f "$dir/pid" "$dir/container"
}

# Serializes starts and stops of an instance. `kill` skips this lock so that it can interrupt a start.
# Java must not inherit descriptor 9, or the lock would be held for as long as the broker runs.
lock_instance() {
  exec 9>"$dir/lock"
  flock -w "$((wait_seconds + STOP_SECONDS))" 9 || die $EXIT_TEMPORARY "another pulsar.sh has held the lock on $dir for too long"
}

# ---- Java, Maven, Pulsar's files ------------------------------------------------------------------------------------

# Prints the first Java that is new enough.
find_java() {
  local candidate found
  for candidate in "${JAVA_HOME:+$JAVA_HOME/bin/java}" "$(command -v java || true)" /usr/lib/jvm/*/bin/java; do
    [[ -n $candidate && -x $candidate ]] || continue
    found=$("$candidate" -version 2>&1 </dev/null | sed -n 's/.* version "\([0-9]*\).*/\1/p' | head -n 1)
    if [[ -n $found ]] && ((found >= JAVA_MIN)); then
      printf '%s\n' "$candidate"
      return
    fi
  done
  return 1
}

can_install() { [[ $install == yes && $(id -u) == 0 ]] && command -v apt-get >/dev/null; }

updated=no
apt_install() {
  say "installing Debian packages: $*"
  if [[ $updated == no ]]; then apt-get -qq update >/dev/null </dev/null || say "apt-get update failed; trying with the existing package lists"; fi
  updated=yes
  DEBIAN_FRONTEND=noninteractive apt-get -qq -y --no-install-recommends install "$@" >/dev/null </dev/null
}

# Sets java, or records what is missing.
java=''
need_java() {
  java=$(find_java) && return
  if can_install; then
    apt_install "openjdk-$JAVA_MIN-jre-headless" || true
    java=$(find_java) && return
  fi
  missing+=("Java $JAVA_MIN or later: none in JAVA_HOME, PATH or /usr/lib/jvm (Debian 13: apt-get install openjdk-$JAVA_MIN-jre-headless)")
  if [[ -z ${PULSAR_HOME:-} ]] && ! cached && ! command -v mvn >/dev/null; then missing+=("$no_maven"); fi
  return 1
}

readonly no_maven="Maven: no mvn in PATH (Debian: apt-get install maven)"
need_maven() {
  command -v mvn >/dev/null && return
  if can_install && apt_install maven; then return; fi
  missing+=("$no_maven")
  return 1
}

cached() { [[ -f $cache/complete ]]; }

# Fills the cache atomically: the directory appears through a single rename, under a machine-wide lock.
fetch_jars() {
  if cached; then return; fi
  mkdir -p "$(dirname "$cache")"
  exec 8>"$cache.lock"
  flock -n 8 || { say "another process is fetching Pulsar; waiting" && flock -w $FETCH_LOCK_SECONDS 8; } ||
    die $EXIT_TEMPORARY "another process has held $cache.lock for $FETCH_LOCK_SECONDS s"
  if ! cached; then download_jars || return 1; fi
  exec 8>&-
}

download_jars() {
  local work="$cache.new" started=$SECONDS maven_pid count show=no
  need_maven || return 1
  rm -rf "$work" "$cache"
  mkdir -p "$work/lib"
  say "fetching Pulsar $version with Maven into $cache (about 240 MB, once)"
  [[ -t 2 ]] && show=yes
  # Maven runs too briefly for Java's optimizing compiler to pay off.
  JAVA_HOME=$(java_home) MAVEN_OPTS="-XX:TieredStopAtLevel=1 ${MAVEN_OPTS:-}" \
    mvn -B -ntp -f "$here/pom.xml" dependency:copy-dependencies -DincludeScope=runtime \
    -Dpulsar.version="$version" -Dpulsar.major="$major" -DoutputDirectory="$work/lib" >"$work/maven.log" 2>&1 </dev/null 8>&- 9>&- &
  maven_pid=$!
  while kill -0 "$maven_pid" 2>/dev/null; do
    if [[ $show == yes ]]; then printf '\rpulsar: %3d jars, %3d s ' "$(find "$work/lib" -name '*.jar' | wc -l)" $((SECONDS - started)) >&2; fi
    sleep 0.5
  done
  if [[ $show == yes ]]; then printf '\n' >&2; fi
  if ! wait "$maven_pid" || [[ ! -f $work/lib/pulsar-broker-$version.jar ]]; then
    grep -E '^\[ERROR\]' "$work/maven.log" | head -n 8 >&2 || true
    missing+=("Pulsar's files: Maven could not fetch them (see $work/maven.log); configure a mirror or proxy in ~/.m2/settings.xml")
    return 1
  fi
  count=$(find "$work/lib" -name '*.jar' | wc -l)
  printf '%s\n' "$count" >"$work/complete"
  sync -f "$work" 2>/dev/null || true
  mv "$work" "$cache"
  say "$count jars in $((SECONDS - started)) s"
}

# Maven must run on the Java that was found, not on an older one that JAVA_HOME names.
java_home() {
  local bin
  bin=$(readlink -f "$java" 2>/dev/null || printf '%s' "$java")
  dirname "$(dirname "$bin")"
}

# Prints the path of the class archive, which is specific to this Java build.
class_archive() { printf '%s/classes-%s.jsa' "$cache" "$(cksum <"$(java_home)/release" | cut -d' ' -f1)"; }

# Creates the class archive, which Java writes when Pulsar exits. It is optional and only speeds up startup.
keep_classes() {
  local archive work ports=()
  [[ $with_archive == yes && $how == java && $libs == "$cache/lib" && -r $(java_home)/release ]] || return 0
  archive=$(class_archive)
  [[ ! -f $archive ]] || return 0
  work=$(mktemp -d "$cache/archive.XXXXXX")
  while ((${#ports[@]} < 3)); do ports+=("$(free_port)"); done
  say "creating a class archive for faster starts (once)"
  if TIDEGATE_PULSAR_KEEP="$work/classes" "$here/pulsar.sh" start --version "$version" --name archive --dir "$work/pulsar" --port "${ports[0]}" \
    --web-port "${ports[1]}" --bookie-port "${ports[2]}" >"$work/log" 2>&1 8>&- 9>&- &&
    "$here/pulsar.sh" stop --dir "$work/pulsar" >>"$work/log" 2>&1 && [[ -s $work/classes ]]; then
    mv -f "$work/classes" "$archive"
  else
    "$here/pulsar.sh" kill --dir "$work/pulsar" >/dev/null 2>&1 || true
    say "cannot create the class archive, so starts will be slower: $(tail -n 3 "$work/log")"
  fi
  rm -rf "$work"
}

find_engine() {
  local engine
  for engine in docker podman; do
    if command -v "$engine" >/dev/null && timeout 10 "$engine" info >/dev/null 2>&1 </dev/null; then
      printf '%s\n' "$engine"
      return
    fi
  done
  return 1
}

# Sets how (java or container), and libs or engine. Collects missing prerequisites to report them together.
how='' libs='' engine='' missing=()
get_pulsar() {
  if [[ -z $via || $via == home ]]; then
    if [[ -n ${PULSAR_HOME:-} ]]; then
      compgen -G "$PULSAR_HOME/lib/*pulsar-broker-[0-9]*.jar" >/dev/null ||
        die $EXIT_MISSING "PULSAR_HOME=$PULSAR_HOME has no lib/*pulsar-broker-*.jar; point it at an unpacked Pulsar or unset it"
      if compgen -G "$PULSAR_HOME/lib/*pulsar-broker-${opt[version]:-[0-9]*}.jar" >/dev/null; then
        libs=$PULSAR_HOME/lib
        if need_java; then how=java && return; fi
      else
        missing+=("PULSAR_HOME with this version: $PULSAR_HOME has another one")
      fi
    elif [[ $via == home ]]; then
      die $EXIT_USAGE "--via home requires PULSAR_HOME"
    fi
  fi
  if [[ $via != home && $via != container ]]; then
    if need_java && fetch_jars; then
      how=java libs=$cache/lib
      return
    fi
  fi
  if [[ -z $via || $via == container ]]; then
    if engine=$(find_engine); then
      "$engine" image inspect "$image" >/dev/null 2>&1 || "$engine" pull "$image" >&2
      how=container libs=/pulsar/lib
      return
    fi
    missing+=("a container engine: neither docker nor podman is available")
  fi
  say "error: cannot get Pulsar $version. Provide one of these (Java and Maven are needed together):"
  printf '  - %s\n' "${missing[@]}" >&2
  exit $EXIT_MISSING
}

# ---- start --------------------------------------------------------------------------------------------------------

# Merges broker.conf, the instance's settings and --conf. Each key must occur once: the bookie uses the first, the broker the last.
write_conf() {
  # A standalone broker answers a lookup with "stay with me" if the owner has a loopback address, even if the owner is
  # another broker. 0.0.0.0 reaches the same ports.
  local advertised=127.0.0.1
  [[ -z ${opt[zookeeper-port]}${opt[join]} ]] || advertised=0.0.0.0
  {
    cat "$here/broker.conf"
    cat <<CONF
clusterName=$name
metadataStoreUrl=${opt[join]:+zk:127.0.0.1:${opt[join]}}
configurationMetadataStoreUrl=${opt[join]:+zk:127.0.0.1:${opt[join]}}
bindAddress=127.0.0.1
advertisedAddress=$advertised
listeningInterface=$(loopback)
brokerServicePort=${opt[port]}
webServicePort=${opt[web-port]}
CONF
    local pair
    for pair in tls-port=brokerServicePortTls tls-web-port=webServicePortTls tls-cert=tlsCertificateFilePath \
      tls-key=tlsKeyFilePath tls-ca=tlsTrustCertsFilePath; do
      [[ -z ${opt[${pair%%=*}]} ]] || printf '%s=%s\n' "${pair#*=}" "${opt[${pair%%=*}]}"
    done
    for pair in ${conf[@]+"${conf[@]}"}; do printf '%s\n' "$pair"; done
  } | awk '/^[[:space:]]*(#|$)/ { next }
      { key = $0; sub(/=.*/, "", key); if (!(key in value)) order[++n] = key; value[key] = $0 }
      END { for (i = 1; i <= n; i++) print value[order[i]] }' >"$dir/generated.conf"
}

loopback() { if [[ $(uname) == Darwin ]]; then echo lo0; else echo lo; fi; }

# The arguments after `java`.
java_arguments() {
  local module cpus gc=G1
  cpus=$(getconf _NPROCESSORS_ONLN 2>/dev/null || echo 2)
  # Test brokers are short-lived. The serial collector starts with a tenth less CPU time and a quarter less memory.
  [[ -z ${opt[quick]} ]] || gc=Serial
  args=(-Xms128m "-Xmx${opt[heap]}" "-XX:MaxDirectMemorySize=${opt[heap]}" "-XX:+Use${gc}GC" -XX:+ExitOnOutOfMemoryError
    # Threads and their buffers grow with the cores; a large machine must not need a larger --heap.
    "-XX:ActiveProcessorCount=$((cpus > 8 ? 8 : cpus))"
    # With two cores, Java would start a thread for each asynchronous task.
    "-Djava.util.concurrent.ForkJoinPool.common.parallelism=$((cpus > 8 ? 7 : cpus > 2 ? cpus - 1 : 2))"
    -Dio.netty.tryReflectionSetAccessible=true -Djava.net.preferIPv4Stack=true
    -Dio.netty.leakDetection.level=disabled
    "-Dlog4j2.configurationFile=$dir/log4j2.xml" "-Dtidegate.pulsar.logs=$dir/logs" "-Dtidegate.pulsar.level=${opt[log-level]}"
    "-XX:ErrorFile=$dir/logs/crash-%p.log")
  if [[ -n ${TIDEGATE_PULSAR_KEEP:-} ]]; then
    args+=("-XX:ArchiveClassesAtExit=$TIDEGATE_PULSAR_KEEP") # keep_classes
  elif [[ $how == java && $libs == "$cache/lib" && -r $(java_home)/release && -f $(class_archive) ]]; then
    args+=("-XX:SharedArchiveFile=$(class_archive)" -Xlog:cds=off -Xlog:cds+dynamic=off)
  fi
  [[ -z ${opt[quick]} ]] || args+=(-XX:TieredStopAtLevel=1)
  for module in java.base/{java.lang,java.util,sun.net,java.nio,jdk.internal.misc,jdk.internal.loader,java.util.zip,jdk.internal.platform} java.management/sun.management; do
    args+=(--add-opens "$module=ALL-UNNAMED")
  done
  if [[ -n ${opt[join]} ]]; then
    args+=(-cp "$libs/*" org.apache.pulsar.PulsarBrokerStarter --broker-conf "$dir/generated.conf")
    return
  fi
  args+=(-cp "$libs/*" org.apache.pulsar.PulsarStandaloneStarter --config "$dir/generated.conf" --no-functions-worker --no-stream-storage
    --bookkeeper-dir "$dir/data/bookkeeper" --bookkeeper-port "${opt[bookie-port]}")
  if needs_zookeeper "$version"; then
    # Unless other brokers connect to ZooKeeper, the port may differ at every start.
    args+=(--zookeeper-dir "$dir/data/zookeeper" --zookeeper-port "${opt[zookeeper-port]:-$(free_port)}")
    export PULSAR_STANDALONE_USE_ZOOKEEPER=1
  else
    args+=(--metadata-dir "$dir/data/metadata")
  fi
}

# Uses the host network, so that addresses are the same inside and outside, and two instances can reach each other.
in_container() { # the engine's options, then --, then the arguments of java
  local options=()
  while [[ $1 != -- ]]; do options+=("$1") && shift; done
  shift
  "$engine" run "${options[@]}" --network host -e PULSAR_STANDALONE_USE_ZOOKEEPER --user "$(id -u):$(id -g)" -v "$dir:$dir" -w "$dir" --entrypoint java "$image" "$@"
}

# An unclean shutdown leaves the old bookie's registration in the metadata store. The new bookie deletes it while registering.
# If the deletion notification arrives late, the bookie mistakes it for its own registration and deletes and re-registers in a
# loop, several hundred times per second (seen in 2 of 6 starts after kill -9, for 5 to 37 s each). Any reader removes the stale
# registration, so listing the bookies before the start avoids this. It takes 0.7 s.
forget_old_bookie() {
  local drivers=org.apache.pulsar.metadata.bookkeeper
  local shell=(-XX:TieredStopAtLevel=1 -XX:+UseSerialGC -Xmx128m "-Dbookkeeper.metadata.bookie.drivers=$drivers.PulsarMetadataBookieDriver"
    "-Dbookkeeper.metadata.client.drivers=$drivers.PulsarMetadataClientDriver" "-Dlog4j2.configurationFile=$dir/log4j2.xml"
    "-Dtidegate.pulsar.logs=$dir/logs" -Dtidegate.pulsar.level=off -cp "$libs/*" org.apache.bookkeeper.bookie.BookieShell
    -conf "$dir/generated.conf.shell" listbookies -rw)
  { cat "$dir/generated.conf" && echo "metadataServiceUri=metadata-store:rocksdb://$dir/data/metadata"; } >"$dir/generated.conf.shell"
  if [[ $how == container ]]; then
    in_container --rm -- "${shell[@]}"
  else
    timeout 60 "$java" "${shell[@]}"
  fi >"$dir/logs/console.log" 2>&1 </dev/null 8>&- 9>&- || say "could not read the old metadata before the start; continuing"
}

args=() launched=yes
launch() {
  local container
  java_arguments
  # Only a clean stop leaves this file.
  if [[ -d $dir/data/metadata && ! -f $dir/clean ]]; then forget_old_bookie; fi
  rm -f "$dir/clean"
  if [[ $how == container ]]; then
    container="tidegate-pulsar-$name-$(printf '%s' "$dir" | cksum | cut -d' ' -f1)"
    "$engine" rm -f "$container" >/dev/null 2>&1 || true
    printf '%s %s\n' "$engine" "$container" >"$dir/container"
    in_container -d --name "$container" -- "${args[@]}" >/dev/null 8>&- 9>&-
    return
  fi
  # Detach from the session, terminal and locks, so that Pulsar outlives this script and the calling shell or CI step.
  setsid nohup "$java" "${args[@]}" >"$dir/logs/console.log" 2>&1 </dev/null 8>&- 9>&- &
  started=$!
  printf '%s\n' "$started" >"$dir/pid"
}
started=''

port_taken() { (exec 3<>"/dev/tcp/127.0.0.1/$1") 2>/dev/null; }

free_port() {
  local port
  while port=$((20000 + RANDOM % 10000)) && port_taken "$port"; do :; done
  printf '%s' "$port"
}

check_ports() { # seconds to wait for them
  local key port who end=$((SECONDS + $1))
  for key in port web-port bookie-port tls-port tls-web-port; do
    port=${opt[$key]}
    [[ -n $port && ($key != bookie-port || -z ${opt[join]}) ]] || continue
    while port_taken "$port" && ((SECONDS < end)); do sleep 0.1; done
    port_taken "$port" || continue
    who=$(ss -Hltnp "sport = :$port" 2>/dev/null | sed -n 's/.*users:(("\([^"]*\)",pid=\([0-9]*\).*/ by \1, process \2/p' | head -n 1)
    die $EXIT_TEMPORARY "port $port is in use$who; stop that process or use a different --$key"
  done
}

rest() { # path: prints the HTTP status, 000 without an answer
  local header=()
  if [[ -n ${opt[admin-token]} ]]; then header=(-H "Authorization: Bearer $(<"${opt[admin-token]}")"); fi
  curl -s -o /dev/null -w '%{http_code}' --noproxy '*' --max-time 10 ${header[@]+"${header[@]}"} "$(admin_url)$1" || true
}

# Prints why Pulsar is not usable yet, or nothing. It is usable once standalone setup is complete (public/default exists) and
# the broker's health check passes, which sends a message through the broker and the bookie.
not_ready_because() {
  local status
  status=$(rest /admin/v2/namespaces/public/default)
  case $status in
    200) ;;
    401 | 403) [[ -n ${opt[admin-token]} ]] && echo "admin REST rejects --admin-token ($status)" || { port_taken "${opt[port]}" || echo "no binary port"; } && return ;;
    *) echo "admin REST returned $status" && return ;;
  esac
  status=$(rest /admin/v2/brokers/health)
  [[ $status == 200 ]] || echo "health check returned $status"
}

fail_start() { # reason
  local file
  for file in pulsar.log console.log; do
    [[ -s $dir/logs/$file ]] || continue
    printf -- '--- the end of %s\n' "$dir/logs/$file" >&2
    tail -n 25 "$dir/logs/$file" | cut -c1-300 >&2
  done
  if [[ -f $dir/container ]]; then "$(engine_of)" logs --tail 25 "$(container_of)" >&2 2>&1 || true; fi
  if [[ $launched == no ]]; then die $EXIT_TEMPORARY "process $(running_pid || true) was already running, but: $1 (pulsar.sh restart)"; fi
  if running_pid >/dev/null; then
    signal QUIT
    sleep 2
    say "the stack of each thread is in $dir/logs/console.log"
  fi
  signal KILL
  wait_gone 10 || true
  say "error: $1"
  if grep -qsE 'Address already in use|BindException' "$dir/logs/pulsar.log" "$dir/logs/console.log"; then
    say "another program took one of the ports ${opt[port]}, ${opt[web-port]}, ${opt[bookie-port]} in the meantime; use different ports"
  elif grep -qsE 'OutOfMemoryError|OutOfDirectMemory' "$dir/logs/pulsar.log" "$dir/logs/console.log"; then
    say "Pulsar ran out of memory; use --heap 1g"
  elif grep -qs 'InvalidCookieException' "$dir/logs/pulsar.log"; then
    say "the data in $dir belongs to another instance; use a different --dir, or --fresh to delete it"
  else
    say "check the log above; try --wait 300 on a slow machine, or --fresh if you do not need the data"
  fi
  exit $EXIT_TEMPORARY
}

wait_ready() {
  local end=$((SECONDS + wait_seconds)) reason='no answer yet'
  # running_pid recognizes a process by its arguments. A new process has the script's at first, and none during each exec.
  while running_pid >/dev/null || { [[ -n $started ]] && alive "$started"; }; do
    reason=$(not_ready_because)
    [[ -n $reason ]] || return 0
    ((SECONDS < end)) || fail_start "not ready after $wait_seconds s: $reason"
    sleep 0.5
  done
  fail_start "Pulsar exited during startup"
}

announce() { # what
  say "$1"
  printf 'service  %s\nadmin    %s\ncluster  %s\ndir      %s\n' "$(service_url)" "$(admin_url)" "$name" "$dir"
}

start() {
  local pid begun=$SECONDS tool
  for tool in flock setsid curl ps awk; do
    command -v "$tool" >/dev/null || die $EXIT_MISSING "$tool is missing (Debian: apt-get install util-linux curl procps gawk)"
  done
  mkdir -p "$dir/logs"
  lock_instance
  if pid=$(running_pid); then
    recall_running
    # An earlier start may have been interrupted before Pulsar was ready.
    launched=no
    wait_ready
    announce "already running, process $pid"
    return
  fi
  recall
  # The process may still be exiting after an external kill -9.
  local ending=0
  if [[ -f $dir/pid ]] && alive "$(<"$dir/pid")"; then ending=10; fi
  rm -f "$dir/pid" "$dir/container"
  if [[ $fresh == yes && -f $dir/options ]]; then rm -rf "$dir/data" "$dir/logs"; fi
  mkdir -p "$dir/logs" "$dir/data"
  check_ports "$ending"
  get_pulsar
  cp "$here/log4j2.xml" "$dir/log4j2.xml"
  rm -f "$dir/logs/console.log"
  write_conf
  remember
  begun=$SECONDS
  launch
  wait_ready
  announce "ready after $((SECONDS - begun)) s, process $(running_pid)"
}

stop() {
  if ! running_pid >/dev/null; then
    say "not running: $dir"
    return
  fi
  lock_instance
  signal TERM
  if wait_gone $STOP_SECONDS; then
    touch "$dir/clean"
    say "stopped"
    return
  fi
  say "still running after $STOP_SECONDS s; sending kill -9"
  kill_now
}

kill_now() {
  if ! running_pid >/dev/null; then
    say "not running: $dir"
    return
  fi
  signal KILL
  wait_gone 10 || die $EXIT_INTERNAL "process $signalled survived kill -9"
  say "killed"
}

status() {
  local pid
  if ! pid=$(running_pid); then
    say "not running: $dir"
    exit $EXIT_NOT_RUNNING
  fi
  announce "running, process $pid, $(ps -o rss= -p "$pid" | awk '{ printf "%d MB resident", $1 / 1024 }')"
}

logs() {
  [[ -s $dir/logs/pulsar.log || -s $dir/logs/console.log ]] || die $EXIT_NOT_RUNNING "no log in $dir/logs: it was never started"
  local files=()
  [[ ! -s $dir/logs/console.log ]] || files+=("$dir/logs/console.log")
  [[ ! -s $dir/logs/pulsar.log ]] || files+=("$dir/logs/pulsar.log")
  if [[ $follow == yes ]]; then exec tail -n "$lines" -F "${files[@]}"; fi
  tail -q -n "$lines" "${files[@]}"
}

print_env() {
  printf 'export PULSAR_SERVICE_URL=%q PULSAR_ADMIN_URL=%q PULSAR_CLUSTER=%q PULSAR_DIR=%q PULSAR_PID=%q\n' \
    "$(service_url)" "$(admin_url)" "$name" "$dir" "$(running_pid || true)"
}

main() {
  (($#)) || { help >&2 && exit $EXIT_USAGE; }
  local command=$1
  shift
  [[ $command != -h && $command != --help && $command != help ]] || { help && exit 0; }
  parse "$@"
  locate
  case $command in
    start) start ;;
    restart) stop && start ;;
    stop) recall && stop ;;
    kill) recall && kill_now ;;
    status) recall && status ;;
    logs) logs ;;
    env) recall && print_env ;;
    fetch) use_version "${opt[version]:-$VERSION_DEFAULT}" && get_pulsar && keep_classes && say "Pulsar $version is available: ${engine:+$engine, }$libs" ;;
    *) die $EXIT_USAGE "unknown command '$command' (pulsar.sh --help)" ;;
  esac
}

main "$@"
