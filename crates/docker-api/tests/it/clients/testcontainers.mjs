// What people do with Testcontainers. The reaper removes what is left.
import assert from "node:assert/strict";
import { GenericContainer, Network, Wait } from "testcontainers";

const network = await new Network().start();
// Without a wait strategy, it probes the port from the host and from inside.
const web = await new GenericContainer("box:1")
  .withCommand(["httpd", "-f", "-p", "80", "-h", "/site"])
  .withCopyContentToContainer([{ content: "page", target: "/site/index.html" }])
  .withExposedPorts(80)
  .withNetwork(network)
  .withNetworkAliases("web")
  .start();
const page = async () => (await fetch(`http://${web.getHost()}:${web.getMappedPort(80)}/`)).text();
assert.equal(await page(), "page");
await web.restart({ timeout: 0 });
assert.equal(await page(), "page");

const client = await new GenericContainer("box:1")
  .withCommand(["sleep", "600"])
  .withNetwork(network)
  .withHealthCheck({ test: ["CMD", "true"], interval: 100 })
  .withWaitStrategy(Wait.forHealthCheck())
  .start();
const { exitCode, stdout } = await client.exec(["wget", "-qO-", "http://web/"]);
assert.deepEqual([exitCode, stdout], [0, "page"]);
await client.stop();
console.log("all of it works");
