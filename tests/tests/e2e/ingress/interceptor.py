"""Relays ACME requests to pebble and logs their paths. If a path contains the text of the file `trap`, pebble acts on the request, and
the client never gets the response. Arguments: the address to listen on, and the directory of the files."""
import http.client, http.server, os, ssl, sys, threading

address, directory = sys.argv[1:]
os.chdir(directory)


class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def relay(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        pebble = http.client.HTTPSConnection(address, 14000, context=ssl.create_default_context(cafile="pebble.crt"))
        pebble.request(self.command, self.path, body or None, dict(self.headers))
        response = pebble.getresponse()
        content = response.read()
        with open("requests", "a") as log:
            print(self.path, file=log)
        if os.path.exists("trap") and open("trap").read() in self.path:
            os.remove("trap")
            threading.Event().wait()
        self.send_response(response.status)
        for name, value in response.getheaders():
            if name.lower() not in ("content-length", "transfer-encoding", "date"):
                self.send_header(name, value)
        self.send_header("Content-Length", len(content))
        self.end_headers()
        self.wfile.write(content)

    do_GET = do_HEAD = do_POST = relay


server = http.server.ThreadingHTTPServer((address, 14001), Handler)
context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain("pebble.crt", "pebble.key")
server.socket = context.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
server.serve_forever()
