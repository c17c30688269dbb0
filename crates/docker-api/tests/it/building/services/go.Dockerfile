# 8080 / hello from Go
FROM debian:test AS build
# Without the compiler's own libraries, which are half of it.
RUN apt-get update && apt-get install -y --no-install-recommends \
    -o Dpkg::Options::=--path-exclude=/usr/lib/go-*/pkg/*/cmd/* -o Dpkg::Options::=--path-exclude=/usr/share/go-*/test/* golang-go
WORKDIR /src
COPY <<"END" main.go
package main

import (
	"fmt"
	"net/http"
)

func main() {
	http.HandleFunc("/", func(answer http.ResponseWriter, _ *http.Request) { fmt.Fprintln(answer, "hello from Go") })
	panic(http.ListenAndServe(":8080", nil))
}
END
RUN --mount=type=cache,target=/root/.cache/go-build go mod init app && CGO_ENABLED=0 go build -o /server .
FROM scratch
COPY --from=build /server /
CMD ["/server"]
