//! Pure. The rule of a router, as alternatives of one host and one path.

const MAX_DEPTH: usize = 16;
const MAX_TERMS: usize = 1_000;

#[derive(Debug, Clone, Default)]
pub(super) struct Term {
    pub host: Option<String>,
    pub path: Option<String>,
    pub unsupported: Vec<String>,
}

impl Term {
    pub fn unsupported(matcher: &str) -> Self {
        Self { unsupported: vec![matcher.to_owned()], ..Self::default() }
    }

    pub fn host_name(&self) -> Option<String> {
        self.host.as_deref().map(crate::import::host_name)
    }

    fn and(&self, other: &Self) -> Self {
        let is_double = (self.host.is_some() && other.host.is_some()) || (self.path.is_some() && other.path.is_some());
        let mut unsupported = [&self.unsupported[..], &other.unsupported].concat();
        unsupported.extend(is_double.then(|| "`&&` between two hosts or paths".to_owned()));
        Self {
            host: self.host.clone().or(other.host.clone()),
            path: self.path.clone().or(other.path.clone()),
            unsupported,
        }
    }
}

pub(super) fn parse(rule: &str) -> Option<Vec<Term>> {
    let mut parser = Parser(rule);
    parser.alternatives(0).filter(|_| parser.0.trim().is_empty())
}

/// The rest of the rule.
struct Parser<'a>(&'a str);

impl<'a> Parser<'a> {
    fn take(&mut self, token: &str) -> bool {
        self.0.trim_start().strip_prefix(token).map(|rest| self.0 = rest).is_some()
    }

    fn until(&mut self, end: &str) -> Option<&'a str> {
        let (taken, rest) = self.0.split_once(end)?;
        self.0 = rest;
        Some(taken)
    }

    fn alternatives(&mut self, depth: usize) -> Option<Vec<Term>> {
        let mut all = Vec::new();
        while all.is_empty() || self.take("||") {
            let mut terms = self.operand(depth)?;
            while self.take("&&") {
                let next = self.operand(depth).filter(|next| all.len() + next.len() * terms.len() <= MAX_TERMS)?;
                terms = terms.iter().flat_map(|term| next.iter().map(|other| term.and(other))).collect();
            }
            all.extend(terms);
        }
        Some(all)
    }

    fn operand(&mut self, depth: usize) -> Option<Vec<Term>> {
        (depth < MAX_DEPTH).then_some(())?;
        if self.take("!") {
            return self.operand(depth + 1).map(|_| vec![Term::unsupported("`!`")]);
        }
        if self.take("(") {
            return self.alternatives(depth + 1).filter(|_| self.take(")"));
        }
        let (matcher, mut terms) = (self.until("(")?.trim(), Vec::new());
        while terms.is_empty() || self.take(",") {
            let quote = ["`", "\""].into_iter().find(|quote| self.take(quote))?;
            let argument = Some(self.until(quote)?.to_owned());
            terms.push(match matcher.to_ascii_lowercase().as_str() {
                "host" | "hostheader" | "hostsni" => Term { host: argument, ..Term::default() },
                "pathprefix" => Term { path: argument, ..Term::default() },
                _ => Term::unsupported(&format!("`{matcher}`")),
            });
        }
        self.take(")").then_some(terms)
    }
}
