// @ts-check
// Loads the page's style and script if a proxy serves the page under a prefix without its final slash, such as `/admin`.
// The markup's relative addresses then miss them. This script is inline for that reason.
addEventListener("load", () => {
  // `page.js` adds the tiles as soon as it runs.
  if (location.pathname.endsWith("/") || document.querySelector("#tiles li")) return;

  const root = `${location.origin}${location.pathname}/`;
  document.querySelector("link[rel=stylesheet]")?.setAttribute("href", `${root}page.css`);
  document.head.append(Object.assign(document.createElement("script"), { type: "module", src: `${root}page.js` }));
});
