"""The calls of docker-py for Swarm, against a controller."""

import time

import docker

client = docker.from_env()
assert client.info()["Swarm"]["LocalNodeState"] == "active"
client.swarm.reload()
assert client.swarm.attrs["JoinTokens"]["Worker"]

nodes = client.nodes.list(filters={"role": "worker"})
assert [node.attrs["Description"]["Hostname"] for node in nodes] == ["node2"]
node = client.nodes.get(nodes[0].id)
node.update({"Role": "worker", "Availability": "active", "Labels": {"zone": "b"}})
node.reload()
assert node.attrs["Spec"]["Labels"] == {"zone": "b"}

secret = client.secrets.create(name="py-secret", data=b"hunter2", labels={"a": "b"})
config = client.configs.create(name="py-config", data=b"plain")
assert [one.id for one in client.secrets.list(filters={"name": "py-secret"})] == [secret.id]
assert client.configs.get(config.id).attrs["Spec"]["Data"] == "cGxhaW4="

service = client.services.create(
    "busybox:test",
    command=["sh", "-c", "cat /run/secrets/py-secret; echo; exec sleep 100000"],
    name="py",
    env=["A=1"],
    labels={"tier": "py"},
    init=True,
    stop_grace_period=1_000_000_000,
    mode=docker.types.ServiceMode("replicated", replicas=1),
    resources=docker.types.Resources(mem_limit=64 << 20),
    restart_policy=docker.types.RestartPolicy("any", delay=0),
    secrets=[docker.types.SecretReference(secret.id, "py-secret")],
    configs=[docker.types.ConfigReference(config.id, "py-config", filename="/etc/py")],
)


def wait(what, look):
    until = time.monotonic() + 120
    while not look():
        assert time.monotonic() < until, what
        time.sleep(0.1)


def running():
    tasks = service.tasks(filters={"desired-state": "running"})
    return sum(task["Status"]["State"] == "running" for task in tasks)


wait("one task", lambda: running() == 1)
assert [one.name for one in client.services.list(filters={"label": "tier=py"})] == ["py"]
wait("its output", lambda: b"hunter2" in b"".join(service.logs(stdout=True)))
service.reload()
assert service.scale(2)
wait("two tasks", lambda: running() == 2)
service.reload()
assert service.update(env=["A=2"])
service.reload()
spec = service.attrs["Spec"]["TaskTemplate"]["ContainerSpec"]
assert spec["Env"] == ["A=2"], spec
assert service.attrs["Spec"]["Mode"]["Replicated"]["Replicas"] == 2
assert service.force_update()
service.remove()
assert client.services.list(filters={"name": "py"}) == []
secret.remove()
config.remove()
assert client.configs.list(filters={"name": "py-config"}) == []
print("all of it works", end="")
