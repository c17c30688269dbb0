//! Pure. Formats errors with their causes.

use std::error::Error;

/// Formats an error and its causes on one line, without repeating a message.
#[must_use]
pub fn full_text(error: &dyn Error) -> String {
    let mut text = message(error);
    let mut cause = error.source();
    while let Some(error) = cause {
        let next = message(error);
        if !text.contains(&next) {
            text.push_str(": ");
            text.push_str(&next);
        }
        cause = error.source();
    }
    text
}

/// Replaces the message of rustls for a connection that has just ended, which refers users to the manual of that library.
fn message(error: &dyn Error) -> String {
    let text = error.to_string();
    match text.split_once("peer closed connection without sending TLS close_notify") {
        Some((context, _link)) => format!("{context}the other side closed the connection"),
        None => text,
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    #[derive(Debug)]
    struct Failed(io::Error);

    impl std::fmt::Display for Failed {
        fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            formatter.write_str("the record cannot be written")
        }
    }

    impl Error for Failed {
        fn source(&self) -> Option<&(dyn Error + 'static)> {
            Some(&self.0)
        }
    }

    #[test]
    fn a_closed_tls_connection_has_no_link_to_a_library() {
        let text = "peer closed connection without sending TLS close_notify: \
                    https://docs.rs/rustls/latest/rustls/manual/_03_howto/index.html#unexpected-eof";
        let closed = Failed(io::Error::new(io::ErrorKind::UnexpectedEof, text));
        assert_eq!(full_text(&closed), "the record cannot be written: the other side closed the connection");
    }

    #[test]
    fn causes_are_appended_without_duplicates() {
        let full = Failed(io::Error::other("no space left"));
        assert_eq!(full_text(&full), "the record cannot be written: no space left");
        assert_eq!(full_text(&io::Error::other(full)), "the record cannot be written: no space left");
        let same = Failed(io::Error::other("the record cannot be written"));
        assert_eq!(full_text(&same), "the record cannot be written");
    }
}
