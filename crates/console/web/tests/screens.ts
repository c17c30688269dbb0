// Every screen, with markup in all that users write. Also the log viewer, and the remaining actions.

import assert from "node:assert/strict";
import { readFileSync, writeFileSync } from "node:fs";
import { confirm, deploy, follow, inBrowser, inspect, see, shell, stack, startConsole } from "./harness";

const MARKUP = "<img src=x onerror=alert(1)><b>bold</b>";

const shop = (version: string, ...flags: string[]) => {
  const output = `seq 5000; printf '\\033[31mred\\033[0m 10%%\\r20%%\\n'; echo '${MARKUP}'; httpd -p 80 -h /www`;
  const error = `sleep 0.2; echo "too long: $(printf 'word %.0s' $(seq 80))end" >&2; sleep 0.2`;
  const web = {
    command: shell(`${output}; ${error}; while :; do echo "tick ${version}"; sleep 0.5; done`),
    labels: { note: MARKUP },
    "x-stack-ingress": [{ host: "shop.test", port: 80, tls: "internal" }],
    "x-stack-canary": 1,
    deploy: { replicas: 2, update_config: { monitor: "1s" } },
  };
  const report = { command: shell("echo no data; exit 1"), restart: "no", "x-stack-schedule": "0 3 29 2 *" };
  const volumes = { data: { "x-stack-standby": { every: "1m" } } };
  return deploy(
    "shop",
    { web, report, db: { command: ["sleep", "100000"], volumes: ["data:/data"] } },
    { volumes },
    ...flags,
  );
};

/** The delay keeps an update in progress. */
const slow = (version: string, ...flags: string[]) => {
  const rollout = { replicas: 2, update_config: { delay: "1h", monitor: "1s" }, rollback_config: { monitor: "1s" } };
  const web = { command: ["sleep", "100000"], environment: { VERSION: version }, deploy: rollout };
  return deploy("slow", { web }, {}, ...flags);
};

await inBrowser(async (page) => {
  await page.goto(await startConsole());
  const open = (path: string) => page.goto(new URL(path, page.url()).href);
  await see(page, "No stack is deployed");
  await inspect(page, "empty");

  await shop("1");
  await stack("node", "label", "node1", `note=${MARKUP}`);
  await stack("alert", "set", "--delay", "2s", "--disk-percent", "100");
  await stack("alert", "silence", "node2", "--message", MARKUP);
  writeFileSync("url", "http://127.0.0.1:1/secret");
  await stack("alert", "add", "slack", "chat", "url");
  await follow(page, "Jobs");
  await confirm(page, "Run shop/report", "stack job run shop/report");
  await follow(page, "shop/report");
  await see(page.getByRole("table", { name: "Runs" }), "exit code 1");
  await inspect(page, "jobs");
  await follow(page, "Logs");
  await see(page, "no data");

  const [task] = JSON.parse(await stack("ps", "shop/web", "--format", "json"));
  await open(`/stacks/shop/logs?service=web&task=${task.id}&tail=10000`);
  const log = page.getByRole("log");
  await see(log, "tick 1");
  assert.ok((await log.locator(".line").count()) < 100);
  await log.evaluate((box) => box.scrollTo(0, 4990 * 20));
  await log.evaluate((box) => box.scrollBy(0, -400));
  await page.getByRole("button", { name: "Follow" }).waitFor();
  const [top, height] = await log.evaluate((box) => [box.scrollTop, box.scrollHeight]);
  await page.waitForFunction(
    (before) => (document.querySelector(".lines")?.scrollHeight ?? 0) > before + 40,
    height ?? 0,
  );
  assert.equal(await log.evaluate((box) => box.scrollTop), top);
  await see(log, MARKUP);
  await see(log, "10%␍20%");
  await see(log.locator(".ansi-1"), "red");
  await inspect(page, "logs");
  await page.keyboard.press("/");
  await page.keyboard.type("499");
  await see(page, /^15 of 5,\d+ lines$/);
  await page.reload();
  await see(log.locator("mark"), "499");
  await see(log, "4989");
  await inspect(page, "search");
  await page.getByRole("searchbox").fill("");
  await page.getByRole("combobox", { name: "Stream" }).selectOption("stderr");
  await see(page, /^1 line$/);
  await page.getByRole("button", { name: "Wrap" }).click();
  await log.locator(".stderr .line").nth(2).waitFor();
  assert.ok(await log.evaluate((box) => box.scrollWidth <= box.clientWidth));
  await inspect(page, "wrapped");
  const saved = page.waitForEvent("download");
  await page.getByRole("button", { name: "Download" }).click();
  const text = readFileSync(await (await saved).path(), "utf8");
  assert.ok(
    /^\S+Z web\.\d \| 1\n/.test(text) && text.includes("| 5000\n") && text.includes(MARKUP),
    text.slice(0, 200),
  );

  await shop("2", "--detach", "--message", MARKUP);
  await open("/stacks/shop");
  await see(page, "await promotion");
  await see(page, "https://shop.test/");
  await inspect(page, "rollout");
  await confirm(page, /^Promote release/, /stack rollout promote shop --release \d+/);
  await page.getByRole("progressbar").waitFor({ state: "hidden" });
  await page.getByRole("button", { name: "Restart shop/db" }).click();
  await inspect(page, "dialog");
  await page.keyboard.press("Escape");
  await confirm(page, "Restart shop/db", "stack restart shop/db");
  await confirm(page, "Stop shop/db", "stack stop shop/db");
  await confirm(page, "Start shop/db", "stack start shop/db");

  for (const [name, path, expected] of [
    ["stacks", "/stacks", "shop"],
    ["service", "/stacks/shop?service=web", `note=${MARKUP}`],
    ["versions", "/stacks/shop/history", MARKUP],
    ["usage", "/stacks/shop/usage", "Mean"],
    ["hosts", "/hosts", /\d+ %/],
    ["host", "/hosts/node1", `note=${MARKUP}`],
    ["volumes", "/volumes", /ago on node/],
    ["certificates", "/certificates", "valid"],
    ["alerts", "/alerts", "undelivered"],
    ["events", "/events", /\d\d:\d\d:\d\d (UTC|GMT|[A-Z]{2,4}T)/],
    ["failures", "/events?q=warning", "shop/report"],
    ["audit", "/audit", "rollout"],
    ["missing", `/stacks/${encodeURIComponent(MARKUP)}`, "The request failed"],
  ] as const) {
    await open(path);
    await see(page.getByRole("main"), expected);
    await inspect(page, name);
  }

  await open("/stacks/shop/logs?service=db");
  await see(page, "No output yet");

  await open("/");
  await see(page.locator(".problem pre"), "no data");
  await confirm(page, "Silence shop/report", "stack alert silence shop/report --kind job_failed --for 2h", "2");
  await see(page, "The silence ends");

  await slow("1");
  await slow("2", "--detach");
  await open("/stacks/slow");
  await confirm(page, /^Pause release/, /stack rollout pause slow --release \d+/);
  await confirm(page, /^Resume release/, /stack rollout resume slow --release \d+/);
  await page.getByRole("button", { name: /^Pause release/ }).waitFor();
  await confirm(page, /^Abort release/, /stack rollout abort slow --release \d+/);
  await open("/stacks/slow/history");
  await see(page.getByRole("main"), "rolled back");

  await page.getByRole("button", { name: "Sign out" }).click();
  await see(page, "Sign in to stack");
});
