//! Tests the shell completions and man pages generated from the CLI definition.

use std::process::Command;

use super::binary;
use crate::support::process::run;

#[test]
fn completions_are_generated_for_every_shell() {
    for (shell, words) in
        [("bash", "complete -F _tidegate"), ("zsh", "#compdef tidegate"), ("fish", "complete -c tidegate")]
    {
        let (code, out, err) = run(binary(), &["--completions", shell]);
        assert!(code == 0 && out.contains(words) && out.contains("support-bundle"), "{shell}: {out}{err}");
    }
    // Run the completion script in bash itself.
    let script = format!(
        "source <({:?} --completions bash); COMP_WORDS=(tidegate doc); COMP_CWORD=1; _tidegate tidegate doc \
         tidegate; echo \"${{COMPREPLY[@]}}\"",
        binary()
    );
    let out = Command::new("bash").args(["-c", &script]).output().unwrap();
    assert_eq!(String::from_utf8_lossy(&out.stdout).trim(), "doctor", "{out:?}");
}

#[test]
fn every_cli_command_has_a_manual_page() {
    let dir = tempfile::tempdir().unwrap();
    let place = dir.path().join("man1");
    let (code, _, err) = run(binary(), &["--man", place.to_str().unwrap()]);
    assert_eq!(code, 0, "{err}");
    for page in ["tidegate.1", "tidegate-doctor.1", "tidegate-outbox-status.1", "tidegate-config-push.1"] {
        let text = std::fs::read_to_string(place.join(page)).unwrap_or_else(|e| panic!("{page}: {e}"));
        assert!(text.contains(".SH SYNOPSIS"), "{page}: {text}");
    }
    let (code, first, _) = run(binary(), &["--man"]);
    assert_eq!((code, first), (0, std::fs::read_to_string(place.join("tidegate.1")).unwrap()));
}
