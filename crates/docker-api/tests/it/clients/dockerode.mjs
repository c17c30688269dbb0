// What people do with dockerode.
import assert from "node:assert/strict";
import { mkdtempSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { PassThrough } from "node:stream";
import { text } from "node:stream/consumers";
import Docker from "dockerode";

const docker = new Docker();

const context = mkdtempSync(`${tmpdir()}/context`);
writeFileSync(`${context}/Dockerfile`, "FROM box:1\nRUN echo built >/proof\n");
// Version 2 is BuildKit, with a session.
for (const version of ["1", "2"]) {
  const progress = await docker.buildImage({ context, src: ["Dockerfile"] }, { t: `app:${version}`, version });
  const lines = await new Promise((resolve, reject) => {
    docker.modem.followProgress(progress, (error, all) => (error ? reject(error) : resolve(all)));
  });
  assert.equal(lines.find((line) => line.error), undefined);
  const output = new PassThrough();
  const [result] = await docker.run(`app:${version}`, ["sh", "-c", "cat /proof; exit 3"], output);
  assert.deepEqual([result.StatusCode, await text(output)], [3, "built\r\n"]);
}

// The wait follows the start, and often the removal.
for (let run = 0; run < 20; run++) {
  const options = { HostConfig: { AutoRemove: true, NetworkMode: "none" } };
  const [result, passing] = await docker.run("box:1", ["sh", "-c", "exit 4"], new PassThrough(), options);
  assert.equal(result.StatusCode, 4);
  assert.equal((await passing.wait({ condition: "removed" })).StatusCode, 4);
}

const network = await docker.createNetwork({ Name: "front" });
const container = await docker.createContainer({ Image: "box:1", Cmd: ["sleep", "600"], Labels: { tier: "web" } });
await container.start();
await network.connect({ Container: container.id, EndpointConfig: { MacAddress: "02:00:00:00:00:07" } });
assert.equal((await container.inspect()).NetworkSettings.Networks.front.MacAddress, "02:00:00:00:00:07");
assert.equal((await docker.listContainers({ filters: { label: ["tier=web"] } })).length, 1);

const exec = await container.exec({ Cmd: ["cat"], AttachStdin: true, AttachStdout: true });
const stream = await exec.start({ hijack: true, stdin: true });
const echoed = new PassThrough();
docker.modem.demuxStream(stream, echoed, echoed);
stream.on("end", () => echoed.end());
stream.end("through stdin");
assert.equal(await text(echoed), "through stdin");

await container.putArchive(await container.getArchive({ path: "/etc/hostname" }), { path: "/" });
assert.ok((await container.changes()).some((change) => change.Path === "/hostname"));
assert.equal((await container.stats({ stream: false, "one-shot": true })).pids_stats.current, 1);
assert.equal((await docker.df()).Containers.length, 3);
await assert.rejects(docker.getContainer("absent").inspect(), { statusCode: 404 });
await container.remove({ force: true });
await network.remove();
assert.equal((await docker.pruneContainers()).ContainersDeleted.length, 2);
console.log("all of it works");
