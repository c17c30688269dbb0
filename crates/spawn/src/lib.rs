//! Wrappers for tokio's spawn functions that erase the type of the work first.
//!
//! tokio monomorphizes its task harness for each future and closure: several kilobytes for each call in a release, and
//! far more for the compiler. `clippy.toml` disallows the originals.

use std::any::Any;
use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::task::{JoinError, JoinHandle};

type BoxedFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;
type AnyValue = Box<dyn Any + Send>;

/// Erases the type of a future, for the `spawn` of a `JoinSet` or a `TaskTracker`.
pub fn boxed<T>(future: impl Future<Output = T> + Send + 'static) -> BoxedFuture<T> {
    Box::pin(future)
}

/// Like [`tokio::spawn`].
#[track_caller]
#[expect(clippy::disallowed_methods, reason = "this is the replacement")]
pub fn spawn<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(boxed(future))
}

/// Like [`tokio::task::spawn_blocking`]. The work starts at once, and continues if the result is dropped.
#[track_caller]
pub fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Blocking<T> {
    Blocking { task: spawn_erased(Box::new(move || Box::new(work()))), output: PhantomData }
}

#[track_caller]
#[expect(clippy::disallowed_methods, reason = "this is the replacement")]
fn spawn_erased(work: Box<dyn FnOnce() -> AnyValue + Send>) -> JoinHandle<AnyValue> {
    tokio::task::spawn_blocking(work)
}

/// The result of [`spawn_blocking`].
#[derive(Debug)]
pub struct Blocking<T> {
    task: JoinHandle<AnyValue>,
    output: PhantomData<fn() -> T>,
}

impl<T: 'static> Future for Blocking<T> {
    type Output = Result<T, JoinError>;

    #[expect(clippy::expect_used, reason = "only `spawn_blocking` constructs this type, from work that returns a `T`")]
    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.task).poll(context).map_ok(|value| *value.downcast().expect("the output of the work"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn results_and_panics_reach_the_caller() {
        assert_eq!(spawn(async { "text" }).await.unwrap(), "text");
        assert_eq!(spawn_blocking(|| vec![7]).await.unwrap(), [7]);
        let boxed = spawn_blocking(|| Box::new(7_u8) as AnyValue).await.unwrap();
        assert_eq!(boxed.downcast_ref(), Some(&7_u8));
        assert!(spawn_blocking::<()>(|| panic!("on purpose")).await.unwrap_err().is_panic());
    }

    #[tokio::test]
    async fn blocking_work_runs_without_being_awaited() {
        let (sender, receiver) = tokio::sync::oneshot::channel();
        drop(spawn_blocking(move || sender.send(7)));
        assert_eq!(receiver.await, Ok(7));
    }
}
