//! Runs blocking work, such as file I/O, off the threads of the runtime.

/// Runs `work` on a blocking thread, and converts its error or panic to a message.
pub async fn run_blocking<T: Send + 'static, E: std::fmt::Display + 'static>(
    work: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> Result<T, String> {
    let joined = tokio::task::spawn_blocking(move || work().map_err(|e| e.to_string())).await;
    joined.unwrap_or_else(|e| Err(e.to_string()))
}
