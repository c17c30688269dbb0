//! Pure. Formats errors with their causes.

use std::error::Error;

/// Formats an error and its causes on one line, without repeating a message.
#[must_use]
pub fn full_text(error: &dyn Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        let next = error.to_string();
        if !text.contains(&next) {
            text.push_str(": ");
            text.push_str(&next);
        }
        cause = error.source();
    }
    text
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
    fn causes_are_appended_without_duplicates() {
        let full = Failed(io::Error::other("no space left"));
        assert_eq!(full_text(&full), "the record cannot be written: no space left");
        assert_eq!(full_text(&io::Error::other(full)), "the record cannot be written: no space left");
        let same = Failed(io::Error::other("the record cannot be written"));
        assert_eq!(full_text(&same), "the record cannot be written");
    }
}
