# 3000 / hello from Node, is-odd says true
FROM debian:test AS node
RUN apt-get update && apt-get install -y --no-install-recommends nodejs
FROM node AS build
# Debian's npm has hundreds of packages. This is one archive.
RUN apt-get update && apt-get install -y --no-install-recommends curl && mkdir /opt/npm && \
    curl -fsSL https://registry.npmjs.org/npm/-/npm-8.19.4.tgz | tar -xz -C /opt/npm --strip-components=1
WORKDIR /app
COPY <<END package.json
{ "name": "app", "version": "1.0.0", "dependencies": { "is-odd": "3.0.1" } }
END
RUN --mount=type=cache,target=/root/.npm node /opt/npm/bin/npm-cli.js install --omit=dev
FROM node
WORKDIR /app
COPY --from=build /app/node_modules node_modules
COPY <<"END" server.js
const odd = require("is-odd");
require("http").createServer((_, answer) => answer.end(`hello from Node, is-odd says ${odd(3)}\n`)).listen(3000);
END
STOPSIGNAL SIGKILL
CMD ["node", "server.js"]
