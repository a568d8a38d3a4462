//! Exports the expiry time of the Pulsar token as a metric.
//!
//! Once the token has expired, Pulsar rejects the gateway, and no pushed configuration can reach it to fix that.

use std::time::Duration;

use prometheus_client::metrics::gauge::Gauge;
use tokio_util::sync::CancellationToken;

use tidegate_pulsar::credentials::{self, Credentials};

/// Interval between reads of the token. It is short so that the alert clears soon after an operator renews the token.
const READ_EVERY: Duration = Duration::from_secs(60);

/// Keeps the `expiry` gauge set to the token's expiry in Unix seconds until `stop`, following token rotation. The value
/// is 0 if there is no token or no expiry.
pub async fn watch(credentials: Credentials, expiry: Gauge, stop: CancellationToken) {
    while !stop.is_cancelled() {
        // Read errors are ignored here, because the lanes report them when they connect.
        let token = credentials.token().await.ok().flatten();
        expiry.set(token.as_ref().and_then(credentials::expires_at_s).unwrap_or(0));
        stop.run_until_cancelled(tokio::time::sleep(READ_EVERY)).await;
    }
    expiry.set(0);
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use base64::Engine as _;
    use base64::engine::general_purpose::URL_SAFE_NO_PAD;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn token_expiry_metric_follows_token_replacement() {
        let dir = tempfile::tempdir().unwrap();
        let (file, end, stop) = (dir.path().join("token"), Gauge::<i64>::default(), CancellationToken::new());
        let renewed = async {
            for (claims, end_s) in
                [(r#"{"exp":1704931200}"#, 1_704_931_200), (r#"{"exp":2020550400}"#, 2_020_550_400), ("{}", 0)]
            {
                std::fs::write(&file, format!("e30.{}.c2ln\n", URL_SAFE_NO_PAD.encode(claims))).unwrap();
                let begun = Instant::now();
                while end.get() != end_s {
                    assert!(begun.elapsed() < Duration::from_secs(20), "{claims}: {}", end.get());
                    tokio::time::sleep(Duration::from_secs(1)).await;
                }
            }
            stop.cancel();
        };
        tokio::join!(watch(Credentials::File(file.clone()), end.clone(), stop.clone()), renewed);
    }
}
