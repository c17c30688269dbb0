"""Generates a client from the daemon's OpenAPI document, and deploys a stack with it. The argument is the daemon's socket."""

import subprocess
import sys
from pathlib import Path

import httpx

transport = httpx.HTTPTransport(uds=sys.argv[1])
Path("openapi.json").write_bytes(httpx.Client(transport=transport).get("http://localhost/v1/openapi.json").content)
Path("generator.yml").write_text("post_hooks: []")
options = "--path openapi.json --config generator.yml --meta none --output-path stack_client"
subprocess.run([sys.executable, "-m", "openapi_python_client", "generate", *options.split()], check=True)

from stack_client import Client, models
from stack_client.api.operator import get_services, put_stacks_stack

client = Client(base_url="http://localhost", timeout=120, httpx_args={"transport": transport})


def deploy(**settings):
    container = models.ContainerSpec(image=models.Image(reference="busybox:test"), command=["sleep", "1000"], init=True, **settings)
    web = models.ServiceSpec(container=container, mode=models.ServiceModeReplicated.from_dict({"replicated": {"replicas": 2}}))
    services = models.StackSpecServices()
    services["web"] = web
    return put_stacks_stack.sync_detailed("shop", client=client, body=models.DeployRequest(spec=models.StackSpec(name="shop", services=services)))


rejected = deploy(cap_add=["NET_ADMN"])
assert rejected.status_code == 422 and b"is not a capability" in rejected.content, rejected
deployed = deploy()
assert isinstance(deployed.parsed, models.DeployResponse), deployed
assert [(service.key, service.desired) for service in get_services.sync(client=client, stack="shop")] == [("shop/web", 2)]
assert get_services.sync(client=client, stack="other") == []
