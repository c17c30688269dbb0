//! Pure. Sizes, durations and paths in the syntax of Docker and Go, for stack files, Dockerfiles and the Docker API.

pub mod duration;
pub mod path;
pub mod size;

/// Splits after the leading digits and decimal points.
fn split_number(text: &str) -> (&str, &str) {
    text.split_at(text.find(|character| !is_numeric(character)).unwrap_or(text.len()))
}

const fn is_numeric(character: char) -> bool {
    character.is_ascii_digit() || character == '.'
}

#[derive(Debug, PartialEq, Eq)]
enum NumberError {
    Invalid,
    Overflow,
}

/// A decimal number times a unit, rounded down. Exact, unlike floating point. The result fits an `i64`, as in Go.
fn multiply(number: &str, unit: u64) -> Result<u64, NumberError> {
    const MAX_DECIMALS: usize = 18;
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    if fraction.contains('.') || whole.is_empty() && fraction.is_empty() {
        return Err(NumberError::Invalid);
    }
    let whole: u64 = if whole.is_empty() { 0 } else { whole.parse().map_err(|_| NumberError::Overflow)? };
    let digits = fraction.bytes().take(MAX_DECIMALS);
    let (numerator, denominator) =
        digits.fold((0, 1), |(n, d): (u128, u128), digit| (n * 10 + u128::from(digit - b'0'), d * 10));
    let product = u128::from(whole) * u128::from(unit) + numerator * u128::from(unit) / denominator;
    i64::try_from(product).map(i64::unsigned_abs).map_err(|_| NumberError::Overflow)
}
