//! The runtime on which all SSH connections run.

use std::sync::LazyLock;

use tokio::runtime::{Builder, Runtime};

/// Drives all connections. They outlive the runtimes of their callers, such as that of one pass of `castrum watch`.
pub(crate) static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
    let runtime = Builder::new_multi_thread().worker_threads(2).thread_name("ssh").enable_all().build();
    runtime.expect("the operating system starts two threads")
});

/// Runs `work` on [`RUNTIME`], to its end even if the returned future is dropped.
pub(crate) async fn detached<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> T {
    RUNTIME.spawn(work).await.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
}
