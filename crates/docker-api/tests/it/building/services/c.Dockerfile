# 8080 / hello from C
FROM debian:test AS build
RUN apt-get update && apt-get install -y --no-install-recommends gcc libc6-dev make
WORKDIR /src
COPY <<END server.c
#include <netinet/in.h>
#include <stdio.h>
#include <string.h>
#include <unistd.h>
int main(void) {
    int yes = 1, server = socket(AF_INET, SOCK_STREAM, 0);
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_port = htons(8080)};
    setsockopt(server, SOL_SOCKET, SO_REUSEADDR, &yes, sizeof yes);
    if (bind(server, (struct sockaddr *)&address, sizeof address) || listen(server, 5)) { perror("listen"); return 1; }
    for (;;) {
        char request[4096];
        const char *answer = "HTTP/1.0 200 OK\\r\\n\\r\\nhello from C\\n";
        int client = accept(server, 0, 0);
        if (read(client, request, sizeof request) > 0) write(client, answer, strlen(answer));
        close(client);
    }
}
END
COPY <<"END" Makefile
server: server.c
	$(CC) -O2 -static -s -o $@ $<
END
RUN make
FROM scratch
COPY --from=build /src/server /server
USER 65534
EXPOSE 8080
ENTRYPOINT ["/server"]
