//! Evaluates Rego policies without OPA, using the same interpreter as Tidegate:
//!
//! ```text
//! cargo run --package tidegate-policies -- scripts/checks/policies OBJECT.json…
//! ```
//! Runs every rule whose name begins with `test_`, then evaluates `data.tidegate.manifests.deny` for each object.
//! Exits with 1 if a test fails or an object is denied.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::{env, fs};

use regorus::{Engine, Value};

const DENY: &str = "data.tidegate.manifests.deny";

type Outcome<T> = Result<T, Box<dyn std::error::Error>>;

fn main() -> ExitCode {
    let mut arguments = env::args_os().skip(1).map(PathBuf::from);
    let Some(policies) = arguments.next() else {
        eprintln!("usage: policies DIRECTORY [OBJECT.json…]");
        return ExitCode::from(64);
    };
    match check(&policies, &arguments.collect::<Vec<_>>()) {
        Ok(0) => ExitCode::SUCCESS,
        Ok(_) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

/// Prints each failed test and denied object, and returns their number.
fn check(policies: &Path, objects: &[PathBuf]) -> Outcome<usize> {
    let (mut engine, mut tests) = (Engine::new(), Vec::new());
    for entry in fs::read_dir(policies)? {
        let path = entry?.path();
        if path.extension().is_some_and(|e| e == "rego") {
            let text = fs::read_to_string(&path)?;
            let package = engine.add_policy(path.display().to_string(), text.clone())?;
            let names = text.lines().filter(|line| line.starts_with("test_")).filter_map(|line| line.split(' ').next());
            tests.extend(names.map(|name| format!("{package}.{name}")));
        }
    }
    engine.set_strict_builtin_errors(true);
    let mut failed = 0;
    for test in &tests {
        if engine.clone().eval_rule(test.clone())? != Value::Bool(true) {
            eprintln!("FAILED: {test}");
            failed += 1;
        }
    }
    for path in objects {
        let mut engine = engine.clone();
        engine.set_input(Value::from_json_str(&fs::read_to_string(path)?)?);
        let denied = engine.eval_rule(DENY.to_owned())?;
        let reasons = denied.as_set()?;
        reasons.iter().for_each(|reason| eprintln!("{}: {reason}", path.display()));
        failed += usize::from(!reasons.is_empty());
    }
    println!("{} tests and {} objects, {failed} failed", tests.len(), objects.len());
    Ok(failed)
}
