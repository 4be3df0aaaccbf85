const filter = document.getElementById("filter");
const incidents = [...document.querySelectorAll(".incident")];

function show(text) {
  filter.value = text;
  for (const each of incidents) each.hidden = !each.textContent.toLowerCase().includes(text.toLowerCase());
  const count = incidents.filter((each) => !each.hidden).length;
  document.getElementById("matches").textContent = text ? `${count} of ${incidents.length}` : "";
}

function reveal() {
  const target = document.getElementById(location.hash.slice(1));
  if (!incidents.includes(target)) return;
  show("");
  target.open = true;
  target.scrollIntoView({ block: "start" });
}

if (filter) {
  filter.hidden = false;
  filter.addEventListener("input", () => show(filter.value));
  addEventListener("hashchange", reveal);
  reveal();
}
