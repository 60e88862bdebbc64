// Displays whether the published datasets are available to each network, which requires a running owner node.

import { html, useState } from "../lib/preact.js";
import { names } from "../format.js";
import { ErrorMessage } from "../action_state.js";
import { useActions } from "./publish_actions.js";

const AVAILABILITY = {
  page: "until you stop p2pfl page on this machine",
  command: "until you stop p2pfl serve on this machine",
  other: "through another p2pfl process on this machine",
  service: "through the system service that is starting",
};

const BUSY_LABELS = { reach: "Connecting …", stop: "Stopping …", keep: "Installing …" };

/** Displays the status of each network. `reach` comes from OwnerNodes.state in p2pfl/desk/publishing/owner_nodes.py. */
export function Availability({ reach, act }) {
  if (!reach.length) {
    return html`<p class="reach">
      Your data is not available to anyone yet, because this machine has not joined a network.${" "}
      <a href="#desk/people">Create or join a network</a>
    </p>`;
  }
  return reach.map((status) => html`<${Network} key=${status.network} ...${status} act=${act} />`);
}

function Network({ network, by, members, page, address, trouble, banned, keeps, act }) {
  const [commands, setCommands] = useState(null); // the commands that manage the installed service
  const { busy, error, run } = useActions(act);
  const clickHandler = (action) => () => run(action, { network });
  const installService = async () => {
    const result = await run("keep", { network });
    if (result) setCommands(result.commands);
  };
  if (banned) {
    return html`<div class="reach" data-open="false">
      <p>This machine was banned from <bdi>${network}</bdi>, whose members can no longer reach your data.</p>
      ${by === "page" &&
      html`<div class="actions"><button type="button" onClick=${clickHandler("stop")}>Stop</button></div>`}
    </div>`;
  }
  const hasPageLink = /^https?:\/\//.test(page);
  return html`
    <div class="reach" data-open=${Boolean(by)}>
      ${
        by
          ? html`<p>Members of <bdi>${network}</bdi> can find your data ${AVAILABILITY[by]}.</p>
              ${
                by === "other" || by === "service"
                  ? hasPageLink && html`<p><a href=${page}>See the connected members on that process’s page</a></p>`
                  : html`<p class="soft">
                      ${members.length ? `Connected now: ${names(members)}.` : "No other member is connected."}
                    </p>`
              }`
          : html`<p>Members of <bdi>${network}</bdi> cannot currently reach your data.</p>`
      }
      ${trouble && html`<p class="soft">${trouble}</p>`}
      <${ErrorMessage} text=${error} />
      <div class="actions">
        ${
          !by &&
          html`<button type="button" class="main" disabled=${Boolean(busy)} onClick=${clickHandler("reach")}>
            Let members find it
          </button>`
        }
        ${by === "page" &&
        html`<button type="button" disabled=${Boolean(busy)} onClick=${clickHandler("stop")}>Stop</button>`}
        ${busy && html`<span role="status">${BUSY_LABELS[busy]}</span>`}
      </div>
      ${
        address &&
        html`<details>
          <summary>If a member cannot find your data</summary>
          <p>Their machine may not discover this machine automatically. They can add this option to their command:</p>
          <p><code>--peer ${address}</code></p>
        </details>`
      }
      ${
        keeps &&
        html`<details>
          <summary>Keep serving the data, even after a restart</summary>
          <p>A system service can serve your data while this page is not running.</p>
          <div class="actions">
            <button type="button" disabled=${Boolean(busy)} onClick=${installService}>Install the service</button>
          </div>
        </details>`
      }
      ${
        commands &&
        html`<p role="status">The service is installed. To check or stop it, run these commands in a terminal:</p>
          <dl class="commands">
            ${Object.entries(commands).map(
              ([label, command]) => html`<dt>${label}</dt><dd><code>${command}</code></dd>`,
            )}
          </dl>`
      }
    </div>
  `;
}
