//! Commands on an operator's own machine do what they seem to say.

use std::fs;
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::process::{Command, Stdio};

use tidegate_support::binary;
use tidegate_support::process::{output_file, run_with_env};
use tidegate_support::server::Server;

use crate::plant::{Plant, wait, words};

/// Returns the exit code, and all that the command printed.
fn on_laptop(server: &Server, line: &str) -> (i32, String) {
    let home = server.path("laptop");
    let env = [("XDG_CONFIG_HOME", home.to_str().unwrap()), ("TIDEGATE_PASSPHRASE", server.passphrase())];
    let (code, out, err) = run_with_env(binary(), &env, &words(line));
    (code, out + &err)
}

#[test]
fn doctor_examines_the_cloud_after_a_login() {
    let mut server = Server::init();
    server.succeed(&words("alerts set too-warm --series tmep --above 30"));
    let token = server.succeed(&words("operators add ben --role viewer"));
    assert_eq!(on_laptop(&server, &format!("operators login {token}")).0, 0);
    let (_, said) = on_laptop(&server, "doctor");
    assert!(said.starts_with("server at https://"), "{said}");
    wait(|| on_laptop(&server, "doctor").1, |said| said.contains("running version") && said.contains("too-warm"));
    assert!(on_laptop(&server, "doctor support-bundle").1.contains("only on the server"));

    let anonymous = format!("doctor --cloud {} --cloud-ca-file {}", server.url(), server.ca_file().display());
    wait(
        || on_laptop(&server, &anonymous),
        |(code, said)| *code == 1 && said.contains("401") && said.contains("token"),
    );
    server.stop();
    wait(|| on_laptop(&server, "doctor"), |(code, said)| *code == 1 && said.contains("cannot reach the server"));
}

#[test]
fn login_remembers_the_key_for_every_command_that_signs() {
    let plant = Plant::start();
    let server = &plant.server;
    let expect = |line: &str, code: i32, text: &str| {
        let (found, said) = on_laptop(server, line);
        assert!(found == code && said.contains(text), "{line}: {found} {said}");
    };
    let set = "config set log.level=warn --gateway press-7 --wait";
    let model = plant.file("limits.json", "{}");
    expect("operators login --sign anna.key", 64, "needs a token");
    expect(&format!("operators login {}", server.token()), 0, "Logged in");
    expect(set, 64, "no signing key");
    expect(&format!("operators login --sign {model}"), 64, "secret key");

    // The later commands run in another directory.
    let mut login = Command::new(binary());
    login.current_dir(server.path("offline-keys")).env("XDG_CONFIG_HOME", server.path("laptop"));
    let output = login.args(words("operators login --sign artifact.key")).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    expect(&format!("operators login {}", server.token()), 0, "Changes are signed with");
    // The next command saves the login again, with the new trust bundle.
    server.succeed(&words("keys rotate controller --yes"));

    fs::create_dir(server.path("layers")).unwrap();
    let document = plant.file("layers/fleet.toml", "[http]\nmax_batch = 5\n");
    expect(&format!("config apply {} --soak 0s", server.path("layers").display()), 0, "1 layer changed");
    expect(set, 0, "completed");
    expect(&format!("config sign {document} --version 9"), 0, "signed by");
    expect("devices add pump-3 --gateway press-7 --wait", 0, "pump-3");
    let manifest = server.path("limits.signed").display().to_string();
    expect(&format!("model publish limits {model} --version 1 --out {manifest}"), 0, "version 1");
    expect("model list", 0, "no model");
    expect(&format!("model publish limits {model} --manifest {manifest}"), 0, "version 1 is published");
    expect(&format!("model publish limits {model}"), 0, "version 2 is published");
    expect(&format!("release publish 9.0.1 x86_64={model}"), 0, "published 9.0.1");

    expect(&format!("{set} --sign nowhere.key"), 64, "cannot read nowhere.key");
    expect(&format!("release publish 9.0.2 x86_64={model} --cloud {}", server.url()), 64, "no signing key");
    fs::remove_file(server.path("offline-keys/artifact.key")).unwrap();
    expect(set, 64, "the login's signing key");
}

#[test]
fn ca_file_of_a_receiver_is_saved_with_it() {
    let server = Server::init();
    let set = "alerts receivers set chat --url https://127.0.0.1:1";
    let has_ca = || server.get("/v1/alerts/receivers").unwrap()["items"][0]["has_ca"].clone();
    server.succeed(&words(&format!("{set} --ca-file {}", server.ca_file().display())));
    assert_eq!(has_ca(), true);
    server.succeed(&words(&format!("{set} --unset ca --cloud-ca-file {}", server.ca_file().display())));
    assert_eq!(has_ca(), false);
}

#[test]
fn publishing_shows_progress_while_the_cloud_works() {
    let server = Server::init();
    let model = server.path("limits.json");
    let log = server.path("publish.log");
    fs::write(&model, "{}").unwrap();
    let line =
        format!("model publish limits {} --config {} --cloud {}", model.display(), server.config(), slow_cloud());
    let mut command = Command::new(binary());
    let mut publishing = command.args(words(&line)).stdin(Stdio::null()).stderr(output_file(&log)).spawn().unwrap();
    wait(|| fs::read_to_string(&log).unwrap(), |said| said.matches("the server is verifying the file").count() >= 2);
    publishing.kill().unwrap();
    publishing.wait().unwrap();
}

/// Returns the URL of a cloud that knows no model, and never finishes an upload.
fn slow_cloud() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        let (mut lookup, _) = listener.accept().unwrap();
        assert!(BufReader::new(&lookup).lines().any(|line| line.unwrap().is_empty()));
        let problem = r#"{"type":"about:blank","title":"Not Found","status":404,"detail":"no such model"}"#;
        write!(lookup, "HTTP/1.1 404 Not Found\r\nconnection: close\r\n\r\n{problem}").unwrap();
        drop(lookup);
        let _ = io::copy(&mut listener.accept().unwrap().0, &mut io::sink());
    });
    url
}
