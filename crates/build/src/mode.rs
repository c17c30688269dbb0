//! Pure. `COPY --chmod` modes: octal, or symbolic as in chmod(1).

/// Applies a mode string to a file's mode. `None` if the string is invalid.
pub fn changed(text: &str, before: u32, is_directory: bool) -> Option<u32> {
    if let Ok(mode) = u32::from_str_radix(text, 8) {
        return Some(mode);
    }
    text.split(',').try_fold(before, |mode, change| one(change, mode, is_directory))
}

/// Applies one symbolic clause to the read, write, execute and special bits.
fn one(change: &str, mut mode: u32, is_directory: bool) -> Option<u32> {
    let start = change.find(['+', '-', '='])?;
    let (who, mut rest) = change.split_at(start);
    let mut users = 0;
    for letter in who.chars() {
        users |= match letter {
            'u' => 0o4700,
            'g' => 0o2070,
            'o' => 0o1007,
            'a' => 0o7777,
            _ => return None,
        };
    }
    if users == 0 {
        users = 0o7777;
    }
    while let Some(operator) = rest.chars().next() {
        rest = rest.get(1..)?;
        let end = rest.find(['+', '-', '=']).unwrap_or(rest.len());
        let mut bits = 0;
        for letter in rest.get(..end)?.chars() {
            bits |= match letter {
                'r' => 0o444,
                'w' => 0o222,
                'x' => 0o111,
                'X' if is_directory || mode & 0o111 != 0 => 0o111,
                'X' => 0,
                's' => 0o6000,
                't' => 0o1000,
                'u' => (mode >> 6 & 7) * 0o111,
                'g' => (mode >> 3 & 7) * 0o111,
                'o' => (mode & 7) * 0o111,
                _ => return None,
            };
        }
        bits &= users;
        mode = match operator {
            '+' => mode | bits,
            '-' => mode & !bits,
            '=' => mode & !users | bits,
            _ => return None,
        };
        rest = rest.get(end..)?;
    }
    Some(mode)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modes_change_as_with_chmod() {
        for (text, before, is_directory, expected) in [
            ("755", 0o644, false, Some(0o755)),
            ("u+x", 0o644, false, Some(0o744)),
            ("+x", 0o644, false, Some(0o755)),
            ("a=r,u+w", 0o777, false, Some(0o644)),
            ("go-rwx", 0o755, false, Some(0o700)),
            ("g=u", 0o640, false, Some(0o660)),
            ("a+X", 0o644, false, Some(0o644)),
            ("a+X", 0o644, true, Some(0o755)),
            ("u+s", 0o755, false, Some(0o4755)),
            ("u=rw-w", 0o777, false, Some(0o477)),
            ("+t", 0o755, true, Some(0o1755)),
            ("x", 0o644, false, None),
        ] {
            assert_eq!(changed(text, before, is_directory), expected, "{text} {before:o}");
        }
    }
}
