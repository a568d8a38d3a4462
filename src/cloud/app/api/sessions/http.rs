//! Handles `/v1/sign-in-links` and `/v1/session`, and reads and writes the session's cookie.

use qrcodegen::{QrCode, QrCodeEcc};
use warp::http::{HeaderMap, HeaderValue, StatusCode, header};
use warp::reply::Response;

use super::table::{Issuer, Now, SESSION_MS, Table, TableError};
use super::{FIRST_LINK_MS, LINK_MS, SessionError, describe_link, id_of, issuer_of, new_secret};
use crate::api::body::parse_json;
use crate::api::response::{ApiError, json};
use crate::api::{ApiContext, AuthorizedRequest, Request, no_handler};
use tidegate_api::operators::{SignInLink, SignInRequest};
use tidegate_api::routes::Operation;
use tidegate_cloud_config::CloudConfig;
use tidegate_common::sys::blocking::{BlockingError, run_blocking};
use tidegate_config::syntax::urls::is_loopback;
use tidegate_fleet::artifact::Sha256Digest;

/// Browsers take a cookie with this prefix only from the same host over HTTPS, so a neighbor cannot plant one.
const HOST_PREFIX: &str = "__Host-";

/// Returns the cookie's name. It has the port, because all servers of one host share their cookies.
pub(in crate::api) fn cookie_name(config: &CloudConfig) -> String {
    let prefix = if config.tls.certificate_file.is_some() { HOST_PREFIX } else { "" };
    format!("{prefix}tidegate-{}", config.http.listen.port())
}

/// Returns the ID of the session that the cookie `name` claims.
pub(in crate::api) fn presented_session(headers: &HeaderMap, name: &str) -> Option<Sha256Digest> {
    // The cookies of other programs on this host need not be text.
    let lines = headers.get_all(header::COOKIE).iter();
    let mut cookies = lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
    let secret = cookies.find_map(|cookie| cookie.trim_ascii().strip_prefix(name.as_bytes())?.strip_prefix(b"="))?;
    Some(Sha256Digest::of(secret))
}

pub(in crate::api) async fn handle(
    shared: &ApiContext,
    request: &Request,
    authorized: &AuthorizedRequest<'_>,
    body: &[u8],
) -> Result<Response, ApiError> {
    match authorized.operation {
        Operation::CreateSignInLink => {
            let by = shared.access.operator(request)?.name;
            let issuer = shared.access.issuer(request).ok_or_else(|| refusal(TableError::SessionEnded))?;
            let mut link = create_link(shared, issuer, LINK_MS).await?;
            if issuer.session.is_some() {
                link = for_phone(link, &request.headers);
            }
            tracing::info!(by, from = %request.peer.from, "an operator made a sign-in link");
            Ok(json(StatusCode::CREATED, &link))
        }
        Operation::SignIn => sign_in(shared, request, &parse_json::<SignInRequest>(body)?.secret).await,
        Operation::SignOut => sign_out(shared, request).await,
        _ => Err(no_handler(authorized)),
    }
}

/// Returns a link for the new operator who owns `token`.
pub(in crate::api) async fn invite(shared: &ApiContext, token: &str) -> Result<SignInLink, ApiError> {
    create_link(shared, issuer_of(token), FIRST_LINK_MS).await
}

async fn create_link(shared: &ApiContext, issuer: Issuer, lifetime_ms: i64) -> Result<SignInLink, ApiError> {
    let secret = new_secret();
    let id = id_of(&secret);
    change(shared, move |table, now| table.add_link(id, issuer, lifetime_ms, now)).await?;
    Ok(describe_link(&tidegate_alerts::console_url(&shared.config, &shared.control), secret, lifetime_ms))
}

/// Adds the QR code. The address that works for the asking browser is the best guess for the phone.
fn for_phone(mut link: SignInLink, headers: &HeaderMap) -> SignInLink {
    let origin = headers.get(header::ORIGIN).and_then(|origin| origin.to_str().ok());
    if let Some(origin) = origin.filter(|origin| !is_loopback(origin)) {
        link = describe_link(origin, link.secret, LINK_MS);
    }
    if let Ok(code) = QrCode::encode_text(&link.url, QrCodeEcc::Low) {
        for y in 0..code.size() {
            link.qr_code.push((0..code.size()).map(|x| if code.get_module(x, y) { '1' } else { '0' }).collect());
        }
    }
    link
}

async fn sign_in(shared: &ApiContext, request: &Request, link_secret: &str) -> Result<Response, ApiError> {
    let link = id_of(link_secret);
    let credential =
        shared.access.sessions().credential_of_link(link).ok_or_else(|| refusal(TableError::UnknownLink))?;
    let operator = shared.access.owner(credential, request)?.ok_or_else(|| refusal(TableError::UnknownLink))?;
    let secret = new_secret();
    let session = id_of(&secret);
    let replaced = shared.access.session(request);
    change(shared, move |table, now| table.redeem(link, session, replaced, now)).await?;
    tracing::info!(by = operator.name, from = %request.peer.from, "an operator signed in");
    Ok(with_cookie(json(StatusCode::CREATED, &operator), &shared.config, request, &secret, SESSION_MS))
}

/// Needs no valid credential, so that it also works while the operators file cannot be read.
async fn sign_out(shared: &ApiContext, request: &Request) -> Result<Response, ApiError> {
    let session = shared.access.session(request).ok_or_else(|| refusal(TableError::SessionEnded))?;
    change(shared, move |table, _| {
        table.end(session);
        Ok(())
    })
    .await?;
    Ok(with_cookie(json(StatusCode::OK, &serde_json::Map::new()), &shared.config, request, "", 0))
}

async fn change(
    shared: &ApiContext,
    edit: impl FnOnce(&mut Table, Now) -> Result<(), TableError> + Send + 'static,
) -> Result<(), ApiError> {
    let access = shared.access.clone();
    let _turn = shared.access.sessions().turn.lock().await;
    run_blocking(move || access.sessions().change(edit)).await.map_err(|error| match error {
        BlockingError::Failed(SessionError::Table(error)) => refusal(error),
        error => ApiError::unavailable(error.to_string()),
    })
}

/// `Lax` lets a link in a mail or chat arrive signed in. Access control refuses the requests of other sites.
fn with_cookie(mut response: Response, config: &CloudConfig, request: &Request, secret: &str, age_ms: i64) -> Response {
    let name = cookie_name(config);
    // A proxy may have terminated TLS.
    let is_https = request.headers.get(header::ORIGIN).is_some_and(|origin| origin.as_bytes().starts_with(b"https:"));
    let secure = if is_https || name.starts_with(HOST_PREFIX) { "; Secure" } else { "" };
    let cookie = format!("{name}={secret}; Max-Age={}; Path=/; HttpOnly; SameSite=Lax{secure}", age_ms / 1000);
    if let Ok(cookie) = HeaderValue::from_str(&cookie) {
        response.headers_mut().insert(header::SET_COOKIE, cookie);
    }
    response
}

fn refusal(error: TableError) -> ApiError {
    let status = match error {
        TableError::UnknownLink | TableError::SessionEnded => StatusCode::UNAUTHORIZED,
        TableError::OwnLink | TableError::Full => StatusCode::CONFLICT,
    };
    ApiError::new(status, error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn phone_link_has_the_address_of_the_browser_unless_that_is_local() {
        for (origin, console) in [
            ("https://proxy.example", "https://proxy.example"),
            ("http://localhost", "https://cloud"),
            ("http://[::1]:8900", "https://cloud"),
        ] {
            let headers = HeaderMap::from_iter([(header::ORIGIN, HeaderValue::from_static(origin))]);
            let link = for_phone(describe_link("https://cloud", "abc".to_owned(), LINK_MS), &headers);
            assert_eq!(link.url, format!("{console}/#/sign-in/abc"));
            assert!(link.qr_code[0].starts_with("11111110"));
        }
    }
}
