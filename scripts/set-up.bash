# Shared by the scripts that fill target/clients. They run in the root of the checkout.

tools=$PWD/target/clients
mkdir -p "$tools"
# Of two runs of a recipe, the later one would fail and remove the result of the other.
exec {lock}<"$tools"
flock --nonblock "$lock" || { echo "waiting for another set-up of ${tools#"$PWD/"}" && flock "$lock"; }
distribution=$(. /etc/os-release && echo "$ID ${ID_LIKE:-}")
suite=$(. /etc/os-release && echo "${UBUNTU_CODENAME:-${VERSION_CODENAME:-}}")
sudo=()
[ "$(id -u)" = 0 ] || sudo=(sudo --preserve-env=http_proxy,https_proxy,no_proxy)
# An interrupt must not look like a failed recipe.
trap 'exit 130' INT
trap 'rm -rf "${work:-}"' EXIT
work=

is_ubuntu() { [[ $distribution == *ubuntu* ]]; }

# Prints the archive that apt gets this release from.
mirror() {
    local uri
    # The suites of updates and security fixes may be in other archives.
    uri=$(apt-get indextargets --format '$(CODENAME) $(COMPONENT) $(ORIGIN) $(RELEASE) $(REPO_URI)' 'Created-By: Packages' |
        awk -v suite="$suite" '$1 == suite && $2 == "main" && $3 ~ /^(Debian|Ubuntu)$/ && $4 !~ /-/ && !found++ { print $5 }')
    uri=${uri%/}
    # Cloud images name a file with a list of mirrors, which debootstrap cannot read.
    [[ $uri != mirror+file:* ]] || uri=$(awk '/^https?:/ { print $1; exit }' "${uri#mirror+file:}")
    echo "$uri"
}

# Refreshes apt's lists once in a run: an archive keeps only the current version of a package.
update_lists() {
    [ -z "${lists_updated:-}" ] || return 0
    echo "updating apt's package lists"
    "${sudo[@]}" apt-get update -qq || true
    lists_updated=yes
}

# Ends a recipe whose result cannot exist on this machine. Its tests are skipped with this reason, also in CI.
unavailable() {
    echo "$*" >"$work/reason"
    exit 1
}

# provide PATH RECIPE...: runs the recipe unless target/clients/PATH exists. A recipe has the empty directory $work, and creates
# PATH last. If it fails, PATH.missing has the reason for the tests that need PATH.
failed="its download or set-up failed; the next \`make test\` tries again and prints the error"
provide() {
    local path=$tools/$1 status
    shift
    [ ! -e "$path" ] || return 0
    # Newer lists do not help a recipe that was unavailable.
    [[ -e $path.missing && $(<"$path.missing") != "$failed" ]] || update_lists
    work=$(mktemp -d "$tools/work.XXXXXX")
    mkdir -p "${path%/*}"
    rm -f "$path.missing"
    # Not in a condition: there bash would go on after a failed command.
    set +e
    (
        set -e
        "$@"
    )
    status=$?
    set -e
    if [ "$status" != 0 ]; then
        rm -rf "$path"
        if [ ! -e "$work/reason" ] && [ "${CI:-}" = true ]; then
            echo "error: the set-up of ${path#"$PWD/"} failed" >&2
            exit 1
        fi
        [ -e "$work/reason" ] || echo "$failed" >"$work/reason"
        mv "$work/reason" "$path.missing"
        echo "warning: the checks that need ${path#"$PWD/"} will be skipped: $(<"$path.missing")" >&2
    fi
    rm -rf "$work"
}

# unpack DIRECTORY PACKAGE...: downloads packages and extracts their files. No script of a package runs.
apt_options=()
unpack() {
    local tree=$1 downloads package
    shift
    downloads=$(mktemp -d "$work/debs.XXXXXX")
    mkdir -p "$tree"
    (cd "$downloads" && apt-get download -qq -o "APT::Sandbox::User=$(id -un)" "${apt_options[@]}" "$@")
    for package in "$downloads"/*.deb; do
        dpkg-deb --fsys-tarfile "$package" | tar -x -C "$tree" --keep-directory-symlink --no-same-owner
    done
    rm -r "$downloads"
}
