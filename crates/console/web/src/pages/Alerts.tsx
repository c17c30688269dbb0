import { testReceiver, unsilence } from "../actions";
import type { Schemas } from "../api/client";
import { useGet } from "../api/live";
import { useRights } from "../api/rights";
import { counted, duration, words } from "../format";
import { ActionButton } from "../ui/confirm";
import { Await, Empty, Page, Section } from "../ui/layout";
import { Table } from "../ui/Table";
import { Badge, Note, When } from "../ui/text";

const rank = ({ problem }: Schemas["Alert"]) => (problem.severity === "critical" ? 0 : 1);

function Receivers({ receivers }: { receivers: Schemas["ReceiverView"][] }) {
  return (
    <Section title="Receivers">
      <Table
        label="Receivers"
        rows={receivers}
        id={({ name }) => name}
        empty={
          <Empty title="Nobody is told of problems">
            {"`stack alert add` sends them to a webhook, a chat or by mail."}
          </Empty>
        }
        columns={[
          ["Name", ({ name }) => name],
          ["Kind", ({ kind }) => kind],
          ["Destination", ({ destination }) => destination],
          [
            "State",
            ({ error, last_success, undelivered }) => (
              <>
                <Badge tone={error ? "critical" : last_success ? "good" : "neutral"}>
                  {error ? "failing" : last_success ? "ok" : "nothing sent yet"}
                </Badge>
                <Note>{error && `${error}; ${counted(undelivered, "notification")} undelivered`}</Note>
              </>
            ),
          ],
          ["Actions", ({ name }) => <ActionButton action={testReceiver(name)} />],
        ]}
      />
    </Section>
  );
}

export function Alerts() {
  const isAdmin = useRights()("admin");
  return (
    <Page title="Alerts">
      <Await loaded={useGet("/v1/alerts")}>
        {({ open, notifications, silences, receivers, settings }) => (
          <>
            <Table
              label="Open alerts"
              rows={open.toSorted((one, other) => rank(one) - rank(other))}
              id={({ id }) => id}
              empty={
                <Empty title="No alert is open">{`An alert opens when a problem has lasted for ${duration(settings.delay ?? 0)}.`}</Empty>
              }
              columns={[
                ["Problem", ({ problem }) => problem.summary],
                [
                  "Severity",
                  ({ problem, notified }) => (
                    <Badge tone={problem.severity}>
                      {notified ? problem.severity : `${problem.severity}, silenced`}
                    </Badge>
                  ),
                ],
                ["Kind", ({ problem }) => words(problem.kind)],
                ["Opened", (alert) => <When time={alert.opened_at} />],
              ]}
            />
            {silences.length > 0 && (
              <Section title="Silences">
                <Table
                  label="Silences"
                  rows={silences}
                  id={({ id }) => id}
                  pageParameter="silences"
                  empty={null}
                  columns={[
                    ["Name", ({ subject }) => subject ?? "all"],
                    ["Kind", ({ kind }) => words(kind ?? "all")],
                    ["Ends", ({ until }) => <When time={until} />],
                    ["By", ({ by }) => by],
                    ["Reason", ({ comment }) => comment],
                    isAdmin && ["Actions", ({ id }) => <ActionButton action={unsilence(id)} />],
                  ]}
                />
              </Section>
            )}
            {isAdmin && <Receivers receivers={receivers} />}
            <Section title="Recent notifications">
              <Table
                label="Notifications"
                rows={notifications.toReversed()}
                id={({ id }) => id}
                pageParameter="notifications"
                empty={<Empty title="There have been none" />}
                columns={[
                  ["Problem", ({ alert }) => alert.problem.summary],
                  [
                    "State",
                    ({ status, alert: { problem } }) =>
                      status === "resolved" ? (
                        <Badge tone="good">resolved</Badge>
                      ) : (
                        <Badge tone={problem.severity}>{problem.severity}</Badge>
                      ),
                  ],
                  ["Time", ({ time }) => <When time={time} />],
                ]}
              />
            </Section>
          </>
        )}
      </Await>
    </Page>
  );
}
