//! Routes that change running services, and of the history of stacks.

use super::{Caller, Route};

routes! { OF_CHANGES:
    SCALE = "POST" "/v1/scale" Operator Some("ScaleRequest") => Some("Written"), "Change numbers of replicas";
    RESTART = "POST" "/v1/restart" Operator Some("RestartRequest") => Some("Written"), "Replace the tasks of services by ones that run the same";
    STOP = "POST" "/v1/stop" Operator Some("ServicesRequest") => Some("Written"), "Stop services until they are started or deployed";
    START = "POST" "/v1/start" Operator Some("ServicesRequest") => Some("Written"), "Start stopped services";
    EDIT_STACK = "PATCH" "/v1/stacks/{stack}" Operator Some("EditStackRequest") => Some("Written"), "Make, change or remove one service";
    STACK_HISTORY = "GET" "/v1/stacks/{stack}/history" Operator None => Some("VersionView[]"), "The last versions of a stack";
    ROLLBACK = "POST" "/v1/stacks/{stack}/rollback" Operator Some("RollbackRequest") => Some("RollbackResponse"), "Return to a former version of a stack or service";
    EVENTS = "GET" "/v1/events" Operator None => Some("EventView"), "What happens in the cluster, as lines of JSON";
}
