"""What people do with Testcontainers. The reaper removes what is left."""

import urllib.request

from testcontainers.core.container import DockerContainer
from testcontainers.core.network import Network
from testcontainers.core.wait_strategies import HttpWaitStrategy, LogMessageWaitStrategy

network = Network().create()
web = (
    DockerContainer("box:1")
    .with_command(["httpd", "-f", "-p", "80", "-h", "/site"])
    .with_copy_into_container(b"page", "/site/index.html")
    .with_exposed_ports(80)
    .with_network(network)
    .with_network_aliases("web")
    .waiting_for(HttpWaitStrategy(80))
    .start()
)
direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
assert direct.open(f"http://{web.get_container_host_ip()}:{web.get_exposed_port(80)}/").read() == b"page"

client = DockerContainer("box:1").with_command(["sh", "-c", "echo $WORD; exec sleep 600"]).with_env("WORD", "ready")
with client.with_network(network).waiting_for(LogMessageWaitStrategy("ready")):
    result = client.exec(["wget", "-qO-", "http://web/"])
    assert (result.exit_code, result.output) == (0, b"page"), result
print("all of it works")
