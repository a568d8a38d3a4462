//! Creates JSON web tokens for brokers with authentication.

use std::process::Command;

use super::python::python;

/// For tests only.
pub const SIGNING_KEY: &str = "bm90IGEgc2VjcmV0LCBidXQgbG9uZyBlbm91Z2ggZm9yIEhTMjU2IHRvIHRha2U=";

/// Creates a JWT for `role` that expires in `seconds`, using Python's standard library.
pub fn token(role: &str, seconds: u32) -> String {
    let script = "import sys,hmac,hashlib,base64,json,time\n\
        b=lambda d: base64.urlsafe_b64encode(d).rstrip(b'=').decode()\n\
        h=b(b'{\"alg\":\"HS256\"}')+'.'+b(json.dumps({'sub':sys.argv[1],'exp':int(time.time())+int(sys.argv[2])}).encode())\n\
        print(h+'.'+b(hmac.new(base64.b64decode(sys.argv[3]),h.encode(),hashlib.sha256).digest()))";
    let out = Command::new(python()).args(["-c", script, role, &seconds.to_string(), SIGNING_KEY]).output().unwrap();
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
