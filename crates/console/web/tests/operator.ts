// An operator's night on three hosts.

import assert from "node:assert/strict";
import {
  confirm,
  deploy,
  dev,
  follow,
  inBrowser,
  inspect,
  otherBrowser,
  see,
  shell,
  stack,
  startConsole,
  stopConsoles,
} from "./harness";

const shop = (database: string, ...flags: string[]) => {
  const script =
    '[ "$DATABASE" = db ] || { echo "cannot reach the database $DATABASE" >&2; exit 3; }; exec sleep 100000';
  return deploy(
    "shop",
    {
      web: {
        command: shell(script),
        environment: { DATABASE: database },
        deploy: { replicas: 3, update_config: { monitor: "3s" } },
      },
    },
    {},
    ...flags,
  );
};

await shop("db");
await inBrowser(async (page) => {
  const url = await startConsole();
  await page.goto(url);
  await see(page, "Nothing is wrong");
  assert.ok(!page.url().includes("token"));
  // Before hosts come and go: Chromium aborts its requests when a network interface changes.
  const stranger = await otherBrowser(page);
  await stranger.goto(url);
  await see(stranger, "this link was used already");
  await stranger.close();

  await shop("dbb", "--detach", "--message", "Move the database");
  await see(page, /release \d+ of shop failed/);
  await see(page, "ended with exit code 3");
  await see(page.locator(".problem pre"), "cannot reach the database dbb");
  await inspect(page, "overview");
  await follow(page, "Logs");
  await see(page, "cannot reach the database dbb");
  await page.goBack();
  await follow(page, "What changed");
  await see(page.locator("ins"), "dbb");
  await inspect(page, "history");
  await confirm(page, "Roll back shop", "stack rollback shop");
  await page.getByRole("row", { name: /succeeded.*rollback/i }).waitFor();
  await follow(page, "Overview");
  await see(page, "Nothing is wrong");

  await page.keyboard.press("Control+k");
  await page.keyboard.type("shop/w");
  await see(page.getByRole("dialog"), "shop/web");
  await page.keyboard.press("Enter");
  await follow(page, "Terminal of web.1");
  await see(page.locator(".xterm"), "#");
  await page.keyboard.type('echo "$DATABASE-$((6 * 7))"\n');
  await see(page.locator(".xterm"), "db-42");
  await inspect(page, "terminal");
  await page.keyboard.type("exit 7\n");
  await see(page, "The shell has ended with exit code 7");

  await follow(page, "Services");
  const tasks = page.getByRole("table", { name: "Tasks" });
  const readyOn = (hosts: RegExp) => tasks.getByRole("row").filter({ hasText: "ready" }).filter({ hasText: hosts });
  await readyOn(/node3/).waitFor();
  await dev("kill", "node3");
  await readyOn(/node[12]/)
    .nth(2)
    .waitFor();
  await confirm(page, "Scale shop/web", "stack scale shop/web=4", "4");
  await readyOn(/node[12]/)
    .nth(3)
    .waitFor();
  await follow(page, /^Overview/);
  await see(page, "node3 is down");
  await see(page, "the quorum is at risk");

  await follow(page, "Hosts");
  await confirm(page, "Drain node2", "stack node drain node2");
  await follow(page, "node2");
  await see(page, "The drain is complete");
  assert.equal(JSON.parse(await stack("node", "inspect", "node2")).availability, "drain");

  await dev("kill", "node2");
  await follow(page, /^Overview/);
  await see(page, /No quorum: node2, node3 cannot be reached/);
  await inspect(page, "no-quorum");
  await dev("restart", "node2");
  await page.getByText("No quorum:").waitFor({ state: "hidden" });

  stopConsoles();
  await see(page, "Disconnected:");
});
