//! The embedded broker's TLS port also serves joining, and nothing else of the cloud's API.

use crate::support::server::{HOST, Server};

#[test]
fn broker_port_serves_joining_and_the_admin_api_but_not_the_cloud_api() {
    let mut server = Server::init();
    let (agent, bearer) = (server.agent(), server.bearer());
    let status = |agent: &ureq::Agent, path: &str| {
        let request = agent.get(format!("https://{HOST}:{}{path}", server.port)).header("authorization", &bearer);
        let mut response = request.call().unwrap();
        response.body_mut().read_to_vec().unwrap();
        response.status().as_u16()
    };
    assert_eq!(status(&agent, "/v1/join?bundle=0"), 200);
    // These follow on the same connection.
    for path in ["/v1/status", "/v1/join/../status", "/v1/join-tokens", "/metrics", "/", "/admin/v2/clusters"] {
        assert_eq!(status(&agent, path), 404, "{path}");
    }
    assert_eq!(status(&server.agent(), "/admin/v2/clusters"), 401, "an operator's token is not one of the broker");
    server.stop();
}
