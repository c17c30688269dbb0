//! Pure. The keys of a route in `x-stack-ingress`.

use super::Shape::{self, Boolean, Duration, Entries, Integer, List, Null, Object as Mapping, Size, Text};
use super::Support::Applied;
use super::{Object, field};

const HEADERS: Shape = Entries(&Shape::Either(&[Shape::Scalar, Null]));

pub(super) static ROUTE: Object = Object {
    noun: "a route",
    required: &["host"],
    extensions: true,
    fields: &[
        field("host", Text, Applied, "DNS name, a wildcard such as `*.example.com`, or `*` for all others"),
        field("path", Text, Applied, "Path prefix; `/` by default"),
        field("port", Integer, Applied, "Port of the container"),
        field("redirect", Text, Applied, "URL to redirect to, instead of `port`; the path and query are appended"),
        field(
            "tls",
            Shape::Either(&[Shape::Scalar, Mapping(&ROUTE_CERTIFICATE)]),
            Applied,
            "Source of the certificate: `acme` (default), `acme-dns`, `acme-tls`, `internal`, `passthrough`, `none`, or secrets",
        ),
        field("strip_path", Boolean, Applied, "Remove the path prefix from requests"),
        field("sticky", Boolean, Applied, "Keep a browser on one task with a cookie"),
        field("allow", List(&Text), Applied, "Addresses and networks of the permitted clients; all by default"),
        field("basic_auth", Text, Applied, "Secret with the permitted users, from `htpasswd -B`"),
        field("hold", Duration, Applied, "How long requests wait while no task is ready; 30s by default"),
        field("timeout", Duration, Applied, "How long a task may be silent before it responds; 5m by default"),
        field("protocol", Text, Applied, "What tasks speak: `http` (default), `https`, `h2c`, `h2` or `tcp`"),
        field("backend_ca", Text, Applied, "Secret with the CAs that verify the certificates of tasks"),
        field("backend_name", Text, Applied, "Server name for TLS to tasks; `host` by default"),
        field("proxy_protocol", Boolean, Applied, "Send the client's address to the tasks of a TCP route"),
        field("request_headers", HEADERS, Applied, "Headers to set in requests; an empty value removes one"),
        field("response_headers", HEADERS, Applied, "Headers to set in responses; an empty value removes one"),
        field("hsts", Shape::Either(&[Boolean, Mapping(&HSTS)]), Applied, "Tell browsers to use only HTTPS"),
        field("cors", Mapping(&CORS), Applied, "Permit requests from pages of other origins"),
        field("compress", Boolean, Applied, "Compress text responses with gzip"),
        field("max_body_size", Size, Applied, "Maximum size of a request body; unlimited by default"),
        field("rate_limit", Mapping(&RATE_LIMIT), Applied, "Limit for each client on each host"),
        field("forward_auth", Mapping(&FORWARD_AUTH), Applied, "Service that decides about each request"),
        field("redirects", List(&Mapping(&REDIRECT)), Applied, "Redirects by regular expressions"),
        field("rewrites", List(&Mapping(&REWRITE)), Applied, "Changes of the path by regular expressions"),
    ],
};

static ROUTE_CERTIFICATE: Object = Object {
    noun: "a certificate",
    required: &["certificate"],
    extensions: true,
    fields: &[
        field("certificate", Text, Applied, "Secret with the certificate chain in PEM"),
        field("key", Text, Applied, "Secret with the private key in PEM; by default the same secret"),
    ],
};

static HSTS: Object = Object {
    noun: "`hsts`",
    required: &[],
    extensions: true,
    fields: &[
        field("max_age", Duration, Applied, "How long browsers remember it; a year by default"),
        field("include_subdomains", Boolean, Applied, "Also for all subdomains"),
        field("preload", Boolean, Applied, "Consent to the preload list of browsers"),
    ],
};

static CORS: Object = Object {
    noun: "`cors`",
    required: &["origins"],
    extensions: true,
    fields: &[
        field("origins", List(&Text), Applied, "Origins such as `https://app.example.com`, or `*`"),
        field("methods", List(&Text), Applied, "Permitted methods; all by default"),
        field("headers", List(&Text), Applied, "Permitted request headers; all by default"),
        field("expose_headers", List(&Text), Applied, "Response headers that scripts may read"),
        field("credentials", Boolean, Applied, "Permit cookies and logins"),
        field("max_age", Duration, Applied, "How long browsers cache a preflight"),
    ],
};

static RATE_LIMIT: Object = Object {
    noun: "a rate limit",
    required: &["requests"],
    extensions: true,
    fields: &[
        field("requests", Integer, Applied, "Number of requests in a period"),
        field("period", Duration, Applied, "1s by default"),
        field("burst", Integer, Applied, "Number of requests at once; `requests` by default"),
    ],
};

static FORWARD_AUTH: Object = Object {
    noun: "`forward_auth`",
    required: &["service", "path"],
    extensions: true,
    fields: &[
        field("service", Text, Applied, "`SERVICE` or `STACK/SERVICE`, which must have a route"),
        field("port", Integer, Applied, "Port of one of its routes; the first by default"),
        field("path", Text, Applied, "Path and query of its endpoint"),
        field("headers", List(&Text), Applied, "Further headers of its response that the task gets"),
        field("sign_in", Text, Applied, "URL to redirect to after a 401; the request's URL is appended"),
    ],
};

static REDIRECT: Object = Object {
    noun: "a redirect",
    required: &["to"],
    extensions: true,
    fields: &[
        field("path", Text, Applied, "Regular expression for the path"),
        field("url", Text, Applied, "Regular expression for the whole URL, instead of `path`"),
        field("to", Text, Applied, "Replacement of the match; `$1` is its first group"),
        field("permanent", Boolean, Applied, "Status 308 instead of 307"),
    ],
};

static REWRITE: Object = Object {
    noun: "a rewrite",
    required: &["path", "to"],
    extensions: true,
    fields: &[
        field("path", Text, Applied, "Regular expression for the path, after `strip_path`"),
        field("to", Text, Applied, "Replacement of the match; `$1` is its first group"),
    ],
};
