//! A backup in a bucket that keeps the versions of deleted objects.

use std::sync::Arc;

use parking_lot::Mutex;

use super::Site;
use crate::cloud::history::eventually;
use crate::support::s3::S3;
use crate::support::s3::front::{Request, refusal};
use crate::support::server::Server;

/// How the bucket treats the server's requests about versions.
#[derive(Clone, Copy)]
enum Rights {
    None,
    List,
    ListAndDelete,
}

/// Passes on a request that `rights` allow. In a listing, every deletion lies years back.
fn respond(request: &Request, rights: Rights) -> Vec<u8> {
    let is_listing = request.line.contains("versions");
    let is_allowed = match rights {
        Rights::None => !is_listing,
        Rights::List => !request.line.contains("versionId"),
        Rights::ListAndDelete => true,
    };
    if !is_allowed {
        return refusal("403 Forbidden", "AccessDenied");
    }
    if !is_listing {
        return request.forward();
    }
    let page = String::from_utf8(request.forward()).unwrap();
    let mut parts: Vec<String> = page.split("<DeleteMarker>").map(str::to_owned).collect();
    for marker in &mut parts[1..] {
        *marker = marker.replacen("<LastModified>20", "<LastModified>19", 1);
    }
    parts.join("<DeleteMarker>").into()
}

#[test]
#[ignore = "needs Java"]
fn deleted_files_leave_a_bucket_with_versions_or_doctor_warns() {
    let s3 = S3::start_with_versions();
    let rights = Arc::new(Mutex::new(Rights::None));
    let current = rights.clone();
    let url = s3.behind_front(move |request| {
        let rights = *current.lock();
        respond(request, rights)
    });
    let mut keys: toml::Table = s3.keys().parse().unwrap();
    keys.extend([("bucket".to_owned(), url.into()), ("interval".to_owned(), "1s".into())]);
    let settings: Vec<_> = keys.iter().map(|(key, value)| (format!("backup.{key}"), value.to_string())).collect();
    let settings: Vec<_> = settings.iter().map(|(key, value)| (key.as_str(), value.as_str())).collect();
    let mut site = Site { gateways: Vec::new(), server: Server::init_with(&settings) };
    let restart_with = |site: &mut Site, granted| {
        site.server.kill9();
        *rights.lock() = granted;
        site.server.restart();
    };
    let assert_warning = |site: &mut Site, remedy: &str| {
        site.server.wait_until("/v1/status", |status| status["backup"]["warning"].to_string().contains(remedy));
        let (_, findings) = site.run("doctor");
        assert!(findings.contains(remedy), "{findings}");
    };
    assert_warning(&mut site, "allow the key s3:ListBucketVersions");

    let mut limit = 0;
    eventually("a snapshot to be deleted", || {
        limit += 1;
        site.ok(&format!("alerts set too-warm --series temperature --above {limit} --yes"));
        site.wait_backup();
        !s3.deleted_keys().is_empty()
    });
    let deleted = s3.deleted_keys();
    restart_with(&mut site, Rights::List);
    assert_warning(&mut site, "allow the key s3:DeleteObjectVersion");

    restart_with(&mut site, Rights::ListAndDelete);
    eventually("the versions to go", || {
        let versions = s3.versions();
        !deleted.iter().any(|key| versions.contains(key))
    });
    site.wait_backup();
    assert!(site.server.get("/v1/status").unwrap()["backup"]["warning"].is_null());
    site.ok("backup verify");
}
