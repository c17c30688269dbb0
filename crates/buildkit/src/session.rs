//! Sessions: connections over which the host calls a client's services.

use std::collections::{BTreeSet, HashMap};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use hyper_util::rt::TokioIo;
use parking_lot::{Mutex, MutexGuard};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::{Notify, oneshot};
use tonic::transport::{Channel, Endpoint};

use crate::WINDOW;

/// How long to wait for a referenced session to appear. Clients open both connections concurrently.
const TIMEOUT: Duration = Duration::from_secs(15);

/// The headers of a session request.
#[derive(Debug, Clone, Default)]
pub struct Announcement {
    /// `X-Docker-Expose-Session-Uuid`
    pub id: String,
    /// `X-Docker-Expose-Session-Sharedkey`
    pub key: String,
    /// `X-Docker-Expose-Session-Grpc-Method`
    pub methods: Vec<String>,
}

impl Announcement {
    /// Parses the headers. `header` returns all values for a name.
    #[must_use]
    pub fn read(header: impl Fn(&str) -> Vec<String>) -> Self {
        Self {
            id: header("x-docker-expose-session-uuid").pop().unwrap_or_default(),
            key: header("x-docker-expose-session-sharedkey").pop().unwrap_or_default(),
            methods: header("x-docker-expose-session-grpc-method"),
        }
    }
}

pub struct Session {
    pub channel: Channel,
    /// Identifies the client's build context. It is the same for every build of the same directory.
    pub key: String,
    /// Method paths in lowercase.
    methods: BTreeSet<String>,
}

impl Session {
    /// Whether the client implements a method, such as `/moby.filesync.v1.FileSync/DiffCopy`.
    pub fn has(&self, method: &str) -> bool {
        self.methods.contains(&method.to_lowercase())
    }
}

/// The open sessions.
#[derive(Default)]
pub struct Sessions {
    open: Mutex<HashMap<String, Arc<Session>>>,
    opened: Notify,
}

impl Sessions {
    fn open(&self) -> MutexGuard<'_, HashMap<String, Arc<Session>>> {
        self.open.lock()
    }

    /// Serves a session until its connection closes.
    pub async fn attend(
        &self,
        announced: Announcement,
        connection: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    ) {
        let Announcement { id, key, methods } = announced;
        let (ended, end) = oneshot::channel();
        let mut connection = Some(TokioIo::new(NotifyOnClose { connection, _ended: ended }));
        let connect = tower::service_fn(move |_| {
            let connection = connection.take().ok_or_else(|| io::Error::other("the build client disconnected"));
            std::future::ready(connection)
        });
        let endpoint = Endpoint::from_static("http://session")
            .initial_stream_window_size(WINDOW)
            .initial_connection_window_size(WINDOW);
        let channel = match endpoint.connect_with_connector(connect).await {
            Ok(channel) => channel,
            Err(error) => {
                tracing::debug!(%error, "could not open a build session");
                return;
            }
        };
        let methods = methods.iter().map(|method| method.to_lowercase()).collect();
        self.open().insert(id.clone(), Arc::new(Session { channel, key, methods }));
        self.opened.notify_waiters();
        // No value is ever sent. This completes when the sender is dropped.
        let _ = end.await;
        self.open().remove(&id);
    }

    /// Looks up a session by id.
    pub async fn get(&self, id: &str) -> Option<Arc<Session>> {
        let look = async {
            loop {
                let mut opened = std::pin::pin!(self.opened.notified());
                opened.as_mut().enable();
                if let Some(found) = self.open().get(id).cloned() {
                    return found;
                }
                opened.await;
            }
        };
        tokio::time::timeout(TIMEOUT, look).await.ok()
    }
}

/// A connection wrapper that signals when it is closed.
struct NotifyOnClose<T> {
    connection: T,
    _ended: oneshot::Sender<()>,
}

impl<T: AsyncRead + Unpin> AsyncRead for NotifyOnClose<T> {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, to: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.connection).poll_read(context, to)
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for NotifyOnClose<T> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.connection).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.connection).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.connection).poll_shutdown(context)
    }
}
