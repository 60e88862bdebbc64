// A chooser for files and folders on the machine that runs p2pfl. The data stays in place and is never uploaded.

import { html, useEffect, useRef, useState } from "../lib/preact.js";
import { bytes, capitalize, count, formatTime } from "../format.js";
import { ErrorMessage } from "../action_state.js";
import { useActions } from "./publish_actions.js";

let lastFolder = ""; // the most recently displayed folder

/** Displays the file chooser. `choose` receives the path of a file or image folder, or a built-in dataset's name. */
export function ChooseFile({ act, choose }) {
  const [listing, setListing] = useState(null);
  const [typed, setTyped] = useState("");
  const { busy, error, run } = useActions(act);
  const requestedPath = useRef(null); // the most recently requested path
  const open = async (path) => {
    const isLoading = requestedPath.current !== null;
    requestedPath.current = path;
    while (!isLoading && requestedPath.current !== null) {
      const currentPath = requestedPath.current;
      const result = await run("look", { path: currentPath });
      if (requestedPath.current !== currentPath) continue;
      requestedPath.current = null;
      if (result?.file) choose(result.file);
      else if (result) {
        lastFolder = result.folder;
        setListing(result);
        setTyped((typed) => (typed === currentPath ? "" : typed));
      }
    }
  };
  useEffect(() => {
    open(lastFolder);
  }, []);
  return html`
    <form
      class="fields"
      onSubmit=${(event) => {
        event.preventDefault();
        if (typed.trim()) open(typed);
      }}
    >
      <label>
        Choose a file below, or enter its path
        <input
          type="text"
          autocomplete="off"
          spellcheck="false"
          value=${typed}
          onInput=${(event) => setTyped(event.target.value)}
        />
        <span class="help">
          Choose a table (such as .csv or .xlsx), a folder of images with one subfolder per class, or an .npz file. The
          data is not moved or uploaded.
        </span>
      </label>
      <div class="actions"><button>Open</button></div>
    </form>
    <${ErrorMessage} text=${error} />
    ${listing && html`<${Folder} ...${listing} open=${open} choose=${choose} busy=${Boolean(busy)} />`}
    <p class="soft">
      No data of your own?${" "}
      <button class="plain" type="button" onClick=${() => choose("mnist10k")}>Try it with handwritten digits</button>
    </p>
  `;
}

function Folder({ folder, name, above, entries, others, more, images, places, open, choose, busy }) {
  return html`
    <div class="chooser" aria-busy=${busy}>
      <nav aria-label="Places">
        ${places.map(
          (place) => html`
            <button type="button" class="plain" disabled=${busy} onClick=${() => open(place.path)}>
              <bdi>${place.name}</bdi>
            </button>
          `,
        )}
      </nav>
      <div>
        <div class="actions">
          <h4 title=${folder}><bdi>${name}</bdi></h4>
          ${above && html`<button type="button" disabled=${busy} onClick=${() => open(above)}>Up one folder</button>`}
          ${
            images &&
            html`<button type="button" class="main" disabled=${busy} onClick=${() => choose(folder)}>
              Use this folder of images
            </button>`
          }
        </div>
        <ul class="entries" aria-label="Files and folders">
          ${entries.map(
            (entry) => html`
              <li key=${entry.path}>
                <button
                  type="button"
                  class="plain ${entry.kind}"
                  disabled=${busy}
                  onClick=${() => (entry.kind === "folder" ? open(entry.path) : choose(entry.path))}
                >
                  <bdi>${entry.name}</bdi>
                </button>
                <span class="soft">
                  ${entry.kind === "folder" ? "folder" : `${bytes(entry.bytes)}, ${formatTime(entry.when)}`}
                </span>
              </li>
            `,
          )}
        </ul>
        ${!entries.length && html`<p>This folder contains no subfolders and no supported files.</p>`}
        ${more > 0 &&
        html`<p class="soft">${more.toLocaleString("en")} more entries are not listed. Enter the path above.</p>`}
        ${others > 0 && html`<p class="soft">${capitalize(count(others, "unsupported file"))} not shown.</p>`}
      </div>
    </div>
  `;
}
