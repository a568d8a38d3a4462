//! Creates JSON web tokens for brokers with authentication.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

use super::python::python;

/// For tests only.
pub const SIGNING_KEY: &str = "bm90IGEgc2VjcmV0LCBidXQgbG9uZyBlbm91Z2ggZm9yIEhTMjU2IHRvIHRha2U=";

/// Returns a program that prints a JWT for the role in its first argument, using Python's standard library.
fn script(seconds: u32) -> String {
    format!(
        "import sys,hmac,hashlib,base64,json,time\n\
         b=lambda d: base64.urlsafe_b64encode(d).rstrip(b'=').decode()\n\
         h=b(b'{{\"alg\":\"HS256\"}}')+'.'+b(json.dumps({{'sub':sys.argv[1],'exp':int(time.time())+{seconds}}}).encode())\n\
         print(h+'.'+b(hmac.new(base64.b64decode('{SIGNING_KEY}'),h.encode(),hashlib.sha256).digest()))"
    )
}

/// Writes a program for `join.token_command`. Its tokens expire in `seconds`, whatever the server asks for.
pub fn write_command(path: &Path, seconds: u32) {
    fs::write(path, format!("#!{}\n{}\n", python().display(), script(seconds))).unwrap();
    fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
}

/// Creates a JWT for `role` that expires in `seconds`.
pub fn token(role: &str, seconds: u32) -> String {
    let out = Command::new(python()).args(["-c", &script(seconds), role]).output().unwrap();
    assert!(out.status.success(), "{out:?}");
    String::from_utf8(out.stdout).unwrap().trim().to_owned()
}

/// Returns broker settings that require these tokens; `admin` is the broker's own token.
pub fn authentication(admin: &str) -> Vec<String> {
    vec![
        "authenticationEnabled=true".to_owned(),
        "authorizationEnabled=true".to_owned(),
        "authenticationProviders=org.apache.pulsar.broker.authentication.AuthenticationProviderToken".to_owned(),
        format!("tokenSecretKey=data:;base64,{SIGNING_KEY}"),
        "superUserRoles=admin".to_owned(),
        "authenticationRefreshCheckSeconds=1".to_owned(),
        "brokerClientAuthenticationPlugin=org.apache.pulsar.client.impl.auth.AuthenticationToken".to_owned(),
        format!("brokerClientAuthenticationParameters=token:{admin}"),
    ]
}
