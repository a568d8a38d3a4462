//! Checks how a gateway that has a join token, or has joined, stands with its cloud.

use super::finding::Finding;
use super::gateway::RunState;
use crate::client::local_process;
use tidegate_common::observe::status::MembershipStatus;
use tidegate_config::EdgeConfig;

const NAME: &str = "joining";

const NOT_ADMITTED: &str = "events wait on disk until the server admits the gateway";

pub fn check(config: &EdgeConfig, run_state: RunState) -> Vec<Finding> {
    // Only the running gateway knows why its last attempt failed.
    let running = if run_state == RunState::Stopped { None } else { local_process::gateway_status(config.http.listen) };
    let failure = running.and_then(|status| status.membership.problem);
    match (tidegate_membership::status(&config.gateway), failure) {
        (Ok(Some(status)), failure) => {
            findings(&config.gateway.id, &MembershipStatus { problem: failure.or(status.problem.clone()), ..status })
        }
        // The gateway check reports a directory that this user cannot read.
        (Err(_), None) if run_state == RunState::Unknown => Vec::new(),
        (_, Some(problem)) => vec![Finding::from_error(NAME, &problem, NOT_ADMITTED, "")],
        (Err(error), None) => vec![Finding::from_error(NAME, &error.to_string(), NOT_ADMITTED, "")],
        (Ok(None), None) => Vec::new(),
    }
}

fn findings(gateway: &str, status: &MembershipStatus) -> Vec<Finding> {
    let MembershipStatus { state, key, hardware, is_clone, problem } = status;
    let machine = if hardware.is_empty() { "no hardware ID".to_owned() } else { format!("hardware ID {hardware}") };
    let mut findings = vec![match (*state, problem) {
        ("joined", None) => Finding::ok(NAME, format!("joined as {gateway}, with key {key} and {machine}")),
        ("joined", Some(problem)) => {
            let why = "the credentials are not renewed, so delivery ends when the token expires";
            Finding::from_error(NAME, problem, why, "check the server").downgrade()
        }
        ("pending", Some(problem)) => Finding::from_error(NAME, problem, NOT_ADMITTED, "").downgrade(),
        (_, None) => {
            let remedy = "start the gateway, or if it runs, wait a minute for the result of its first attempt";
            Finding::warning(NAME, format!("{gateway} has not joined yet"), NOT_ADMITTED, remedy)
        }
        // The server has refused nothing, so the token may well be good.
        ("joining", Some(problem)) => Finding::from_error(NAME, problem, NOT_ADMITTED, "check the link to the server"),
        (_, Some(problem)) => Finding::from_error(
            NAME,
            &format!("{state}: {problem}"),
            NOT_ADMITTED,
            "run tidegate join with a new token",
        ),
    }];
    if *is_clone {
        let what = format!("this machine is a clone: the key of {gateway} was registered on other hardware");
        let remedy = format!("on the server: tidegate gateways approve {gateway} --machine {hardware} --as NEWNAME");
        findings.push(Finding::warning(NAME, what, "both machines deliver under one name", remedy));
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::super::finding::Level;
    use super::*;

    #[test]
    fn doctor_reports_failed_renewal_revocation_and_clone() {
        let levels = |state, problem: Option<&str>, is_clone| {
            let status =
                MembershipStatus { state, problem: problem.map(str::to_owned), is_clone, ..Default::default() };
            findings("a", &status).into_iter().map(|finding| finding.level).collect::<Vec<_>>()
        };
        assert_eq!(levels("joined", None, true), [Level::Ok, Level::Warning]);
        assert_eq!(levels("joined", Some("no way; check it"), false), [Level::Warning]);
        assert_eq!(levels("revoked", Some("revoked; join again"), false), [Level::Error]);
    }

    #[test]
    fn doctor_advises_no_new_token_if_the_server_has_not_answered() {
        let status = MembershipStatus { state: "joining", problem: Some("no answer".to_owned()), ..Default::default() };
        assert_eq!(findings("a", &status)[0].remedy, "check the link to the server");
    }
}
