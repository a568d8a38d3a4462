//! Runs S3Proxy, an S3 server that checks signatures and stores objects as files, until dropped.

pub mod front;

use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use super::ports::free_port;
use super::process::output_file;

/// Startup timeout.
const PATIENCE: Duration = Duration::from_secs(60);

const KEY: &str = "tidegate-test";
const SECRET: &str = "not-a-secret";
const BUCKET: &str = "events";

/// An S3 server that keeps its data across kills and restarts.
pub struct S3 {
    dir: tempfile::TempDir,
    port: u16,
    server: Option<Child>,
}

impl S3 {
    pub fn start() -> Self {
        Self::start_on("filesystem")
    }

    /// Starts a server whose bucket keeps versions. S3Proxy has those only in memory.
    pub fn start_with_versions() -> Self {
        let this = Self::start_on("transient");
        this.request("PUT", "", "");
        this.request(
            "PUT",
            "?versioning=",
            "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>",
        );
        this
    }

    fn start_on(provider: &str) -> Self {
        let mut this = Self { dir: tempfile::tempdir().unwrap(), port: free_port(), server: None };
        std::fs::create_dir_all(this.objects()).unwrap();
        std::fs::write(this.dir.path().join("secret"), SECRET).unwrap();
        let properties = format!(
            "s3proxy.endpoint=http://127.0.0.1:{}\ns3proxy.authorization=aws-v4\ns3proxy.identity={KEY}\ns3proxy.credential={SECRET}\n\
             jclouds.provider={provider}\njclouds.identity=x\njclouds.credential=x\njclouds.filesystem.basedir={}\n",
            this.port,
            this.dir.path().join("buckets").display()
        );
        std::fs::write(this.dir.path().join("properties"), properties).unwrap();
        this.restart();
        this
    }

    /// Keys of a `[[sink]]` for its bucket.
    pub fn keys(&self) -> String {
        format!(
            "bucket = \"http://127.0.0.1:{}/{BUCKET}/plant-7\"\naccess_key = \"{KEY}\"\nsecret_key_file = \"{}\"\n",
            self.port,
            self.dir.path().join("secret").display()
        )
    }

    /// Returns the URL of the same bucket, behind a [`front`] that answers with `respond`.
    pub fn behind_front(&self, respond: impl Fn(&front::Request) -> Vec<u8> + Send + Sync + 'static) -> String {
        format!("http://127.0.0.1:{}/{BUCKET}/plant-7", front::start(self.port, respond))
    }

    /// Returns the XML that lists the versions in the bucket.
    pub fn versions(&self) -> String {
        self.request("GET", "?versions=", "")
    }

    /// Returns the keys that have a delete marker.
    pub fn deleted_keys(&self) -> Vec<String> {
        let key = |marker: &str| Some(marker.split_once("<Key>")?.1.split_once('<')?.0.to_owned());
        self.versions().split("<DeleteMarker>").skip(1).filter_map(key).collect()
    }

    /// Sends a signed request about the bucket itself.
    fn request(&self, method: &str, query: &str, body: &str) -> String {
        let mut curl = Command::new("curl");
        curl.args(["--silent", "--fail-with-body", "--noproxy", "*", "--request", method, "--data", body]);
        curl.args(["--aws-sigv4", "aws:amz:us-east-1:s3", "--user", &format!("{KEY}:{SECRET}")]);
        curl.args(["--header", "x-amz-content-sha256: UNSIGNED-PAYLOAD", "--header", "content-type: application/xml"]);
        let output = curl.arg(format!("http://127.0.0.1:{}/{BUCKET}{query}", self.port)).output().unwrap();
        assert!(output.status.success(), "{method} {query}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// The bucket's objects, as files.
    pub fn objects(&self) -> PathBuf {
        self.dir.path().join("buckets").join(BUCKET)
    }

    /// Starts it (again) and waits until it answers.
    pub fn restart(&mut self) {
        assert!(self.server.is_none(), "the server still runs");
        let log = output_file(&self.dir.path().join("log"));
        let mut command = Command::new("java");
        let logging = self.dir.path().join("logback.xml");
        std::fs::write(&logging, "<configuration><root level=\"WARN\"/></configuration>").unwrap();
        command.arg(format!("-Dlogback.configurationFile={}", logging.display()));
        // These options save processor time in a server that lives for seconds.
        command.args(["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"]);
        command.arg("-cp").arg(jars().join("*")).args(["org.gaul.s3proxy.Main", "--properties"]);
        command.arg(self.dir.path().join("properties")).stdin(Stdio::null());
        self.server = Some(command.stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap());
        let begun = Instant::now();
        while std::net::TcpStream::connect(("127.0.0.1", self.port)).is_err() {
            let log = std::fs::read_to_string(self.dir.path().join("log")).unwrap_or_default();
            assert!(begun.elapsed() < PATIENCE, "the S3 server does not answer\n{log}");
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// Kills the server and deletes its unfinished uploads.
    pub fn kill9(&mut self) {
        if let Some(mut server) = self.server.take() {
            let _ = server.kill();
            let _ = server.wait();
            let _ = std::fs::remove_dir_all(self.objects().join(".s3proxy-tmp"));
        }
    }
}

impl Drop for S3 {
    fn drop(&mut self) {
        self.kill9();
    }
}

/// Returns the directory of the server's JAR files, downloading them on first use.
fn jars() -> PathBuf {
    let dir = super::scratch_dir().join("s3proxy-4.4.0");
    let lock = std::fs::File::create(dir.with_extension("lock")).unwrap();
    lock.lock().unwrap();
    if !dir.join("complete").exists() {
        let pom = &super::support_file("s3/pom.xml");
        let mut maven = Command::new("mvn");
        let options = std::env::var("MAVEN_OPTS").unwrap_or_default();
        maven.env("MAVEN_OPTS", format!("-XX:TieredStopAtLevel=1 {options}"));
        maven.args(["-q", "-B", "-f", pom, "dependency:copy-dependencies"]);
        let out = maven.arg(format!("-DoutputDirectory={}", dir.display())).output();
        let got = out.as_ref().is_ok_and(|out| out.status.success());
        assert!(got, "Maven (Debian: apt-get install maven) cannot fetch S3Proxy: {out:?}");
        std::fs::write(dir.join("complete"), "").unwrap();
    }
    dir
}
