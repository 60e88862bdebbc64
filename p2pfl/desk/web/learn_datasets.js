// Lists the datasets that members of the network publish, and lets the user select their owners.

import { html, useState } from "../lib/preact.js";
import { capitalize, count, names } from "../format.js";

/** Displays a searchable list of dataset `groups` (see datasets.describe_group). `show` opens a view of a group. */
export function DatasetList({ groups, network, show }) {
  const [query, setQuery] = useState("");
  if (!groups.length) {
    return html`
      <h3 tabindex="-1">No datasets found</h3>
      <p>
        No member of the network <bdi>${network}</bdi> is publishing data, or all owners are offline. Owners must keep
        p2pfl running on their machines. <a href="#desk/people">See who is online</a>
      </p>
    `;
  }
  const words = query.toLowerCase().split(/[\s,#]+/).filter(Boolean);
  const matches = groups.filter((group) => words.every((word) => searchText(group).includes(word)));
  return html`
    <h3 tabindex="-1">Available datasets</h3>
    <label class="search">
      Find
      <input type="search" value=${query} placeholder="keyword, column or owner"
        onInput=${(event) => setQuery(event.target.value)} />
    </label>
    <p class="unseen" role="status">${words.length > 0 && `${capitalize(count(matches.length, "result"))}`}</p>
    ${!matches.length && html`
      <p>
        No dataset matches the search.${" "}
        <button type="button" class="plain" onClick=${() => setQuery("")}>Show all</button>
      </p>
    `}
    <ul class="cards data">
      ${matches.map((group) => html`<${Group} key=${group.id} group=${group} show=${show} />`)}
    </ul>
  `;
}

const searchText = ({ title, holds, tags, columns, members }) =>
  [
    title,
    holds,
    ...tags,
    ...columns.map(({ name }) => name),
    ...members.flatMap((member) => [member.owner, member.description]),
  ]
    .join(" ")
    .toLowerCase();

function Group({ group, show }) {
  const { id, title, holds, rows, kind, members } = group;
  const offline = members.filter(({ here }) => !here).map(({ owner }) => owner);
  const owners = [...new Set(members.map(({ owner }) => owner))];
  const sampleNoun = kind === "images" ? "image" : "row";
  const descriptions = [...new Set(members.map(({ description }) => description).filter(Boolean))];
  const open = (view) => () => show({ view, id });
  return html`
    <li>
      <h4><bdi>${title}</bdi></h4>
      <p>${capitalize(holds)}.</p>
      ${descriptions.slice(0, 2).map((text) => html`<p class="soft"><bdi>${text}</bdi></p>`)}
      <p class="soft">
        ${rows ? `About ${rows.toLocaleString("en")} ${sampleNoun}s` : `A few ${sampleNoun}s`} from ${names(owners)}
      </p>
      ${offline.length > 0 && html`<p class="away">Offline: ${names([...new Set(offline)])}</p>`}
      <p class="actions">
        <button type="button" onClick=${open("look")} aria-label="Look at ${title}">Look at it</button>
        <button type="button" onClick=${open("ask")} aria-label="Ask about ${title}">Ask about it</button>
        ${kind === "table" && html`
          <button type="button" onClick=${open("fit")} aria-label="Fit a regression on ${title}">
            Fit a regression
          </button>
        `}
        <button type="button" onClick=${open("propose")} aria-label="Train a model on ${title}">Train a model</button>
      </p>
    </li>
  `;
}

/**
 * Displays a checkbox for each dataset of a group.
 *
 * @param chosen The IDs of the selected datasets.
 * @param why Returns the reason why a dataset cannot be selected, or "" if it can.
 */
export function Owners({ members, chosen, choose, why = () => "" }) {
  const toggle = (id) => choose(chosen.includes(id) ? chosen.filter((other) => other !== id) : [...chosen, id]);
  return html`
    <fieldset class="owners">
      <legend>Data owners</legend>
      ${members.map((member) => {
        const { id, owner, name, here, says } = member;
        const disabledReason = why(member);
        return html`
          <label key=${id}>
            <input type="checkbox" checked=${chosen.includes(id)} disabled=${Boolean(disabledReason)}
              onChange=${() => toggle(id)} />
            <span>
              <b><bdi>${owner}</bdi></b>
              ${members.filter((other) => other.owner === owner).length > 1 && html` (<bdi>${name}</bdi>)`}
              ${!here && html` <span class="away">is offline</span>`}
              <small>${disabledReason || says}</small>
            </span>
          </label>
        `;
      })}
    </fieldset>
  `;
}

/** Displays the heading of a view, with a button that returns to the overview. */
export function ViewHeader({ title, back }) {
  return html`
    <p><button type="button" class="plain back" onClick=${back}>← All data and trainings</button></p>
    <h3 tabindex="-1">${title}</h3>
  `;
}
