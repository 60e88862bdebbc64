// A sortable, paginated table of all peers and their metrics.

import { html, useMemo, useState } from "./lib/preact.js";
import { measureOf, peerScores } from "./measure.js";
import { SaveButtons } from "./save.js";
import { scoreColumns } from "./shared_scores.js";
import { compare, SortableHeader } from "./sorting.js";
import {
  bytes, capitalize, duration, fileName, formatNumber, memberNoun, peerName, stateForCsv, stateLabel,
} from "./format.js";

const PAGE_SIZE = 25; // rows per page

/**
 * A sortable table of all peers and their metrics in the displayed round.
 *
 * `replayed` means that the user selected an earlier round. `choosePeer` is called with the index of a clicked peer.
 */
export function Peers({ run, round, replayed = false, choosePeer }) {
  const [{ by, descending }, sortBy] = useState({ by: "peer", descending: false });
  const [query, setQuery] = useState("");
  const [page, setPage] = useState(0);
  const columns = buildColumns(run, round, replayed);
  const sortColumn = columns.find(({ id }) => id === by) ?? columns[0];
  const needle = query.trim().toLowerCase();
  const sortRound = sortColumn.id === "peer" ? null : round; // sorting by name does not depend on the round
  const matches = useMemo(() => {
    const all = run.peers
      .map((_, index) => index)
      .filter((index) => peerName(run, index).toLowerCase().includes(needle));
    return all.sort((a, b) => compare(sortColumn.value(a), sortColumn.value(b), descending) || a - b);
  }, [run.version, sortRound, sortColumn.id, descending, needle]);
  if (run.peers.length === 0) return null;
  const pages = Math.max(1, Math.ceil(matches.length / PAGE_SIZE));
  const pageIndex = Math.min(page, pages - 1);
  const sort = (order) => {
    sortBy(order);
    setPage(0);
  };
  const table = () => [
    columns.map(({ name, csvName = name, unit }) => (unit ? `${csvName} [${unit}]` : csvName)),
    run.peers.map((_, index) => columns.map(({ value, csvValue = value }) => csvValue(index))),
  ];
  return html`
    ${run.peers.length > PAGE_SIZE &&
    html`<${Search} subject=${memberNoun(run)} query=${query} setQuery=${setQuery} />`}
    <div class="scrolls" tabindex="0" role="region" aria-label="Table of peers">
      <table class="peers">
        <${SortableHeader} columns=${columns} by=${sortColumn.id} descending=${descending} sort=${sort} />
        <tbody>
          ${matches.slice(pageIndex * PAGE_SIZE, (pageIndex + 1) * PAGE_SIZE).map(
            (index) => html`
              <tr key=${index}>
                ${columns.map(({ id, value, format }) => {
                  const text = format ? format(value(index), index) : value(index);
                  if (id !== "peer") return html`<td class=${format && "number"}>${text}</td>`;
                  const choose = choosePeer && (() => choosePeer(index));
                  return html`<th scope="row"><${Name} name=${text} choose=${choose} /></th>`;
                })}
              </tr>
            `,
          )}
        </tbody>
      </table>
    </div>
    ${run.facts.kind === "peer" && !run.facts.viewer && !run.peers.some((peer) => peer.score) &&
    html`<p class="soft">No peer shares its scores. To share, start with <code>--share-scores</code>.</p>`}
    <div class="under">
      ${pages > 1 &&
      html`<${Pagination} pageIndex=${pageIndex} pages=${pages} total=${matches.length} setPage=${setPage} />`}
      ${matches.length === 0 && html`<span role="status">No ${memberNoun(run)} matches your search.</span>`}
      <${SaveButtons} name=${fileName(run, "peers")} subject="the table of peers" table=${table} />
    </div>
  `;
}

function Search({ subject, query, setQuery }) {
  const input = (event) => setQuery(event.target.value);
  return html`<p><label>Find a ${subject} <input type="search" value=${query} onInput=${input} /></label></p>`;
}

function Pagination({ pageIndex, pages, total, setPage }) {
  const [first, last] = [pageIndex * PAGE_SIZE + 1, Math.min(total, (pageIndex + 1) * PAGE_SIZE)];
  return html`
    <button disabled=${pageIndex === 0} onClick=${() => setPage(pageIndex - 1)}>Back</button>
    <span role="status">${first} to ${last} of ${total}</span>
    <button disabled=${pageIndex === pages - 1} onClick=${() => setPage(pageIndex + 1)}>Next</button>
  `;
}

function Name({ name, choose }) {
  if (!choose) return html`<bdi class="name" title=${name}>${name}</bdi>`;
  const title = `Show ${name} in the network graph`;
  return html`<button class="plain name" title=${title} onClick=${choose}><bdi>${name}</bdi></button>`;
}

/**
 * Returns the columns of the peer table that have data, as
 * {id, name, csvName, unit, value(index), csvValue, format(value, index)}.
 */
function buildColumns(run, round, replayed) {
  const measure = measureOf(run);
  const alone = run.facts.results?.alone_by_peer ?? {};
  const last = (column) => run.valuesAt(column, round);
  const means = (column) => run.meansAt(column, round);
  const perRound = (id, name, csvName, unit, format) => ({ id, name, csvName, unit, format, values: means(id) });
  const scores = peerScores(run, measure, round, replayed);
  const metrics = [
    { id: measure.column, name: capitalize(measure.name), format: measure.format, values: scores },
    { id: "alone", name: "Alone", format: measure.format, values: run.peers.map((_, index) => alone[index] ?? NaN) },
    { id: "train_loss", name: "Local training loss", format: formatNumber, values: last("train_loss") },
    perRound("train_s", "Training time per round", "Trains each round", "s", duration),
    perRound("wait_s", "Waiting time", "Waits", "s", duration),
    perRound("bytes_sent", "Data sent", "Sends", "B", bytes),
  ];
  const state = {
    id: "state",
    name: "State",
    value: (index) => stateLabel(run.peers[index].state),
    csvValue: (index) => stateForCsv(run.peers[index].state),
  };
  const link = { id: "link", name: "Link", value: (index) => run.peers[index].link ?? "" };
  const measured = metrics
    .filter(({ values }) => values.some((value) => !Number.isNaN(value)))
    .map((column) => ({ ...column, value: (index) => column.values[index] ?? NaN }));
  return [
    { id: "peer", name: capitalize(memberNoun(run)), value: (index) => peerName(run, index) },
    ...(replayed ? [] : [state]),
    ...(replayed || !run.peers.some((peer) => peer.link) ? [] : [link]),
    ...(!replayed && run.peers.some((peer) => peer.score) ? scoreColumns(run) : measured),
  ];
}
