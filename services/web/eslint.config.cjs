const sinks = ["innerHTML", "outerHTML", "insertAdjacentHTML"].map((property) => ({ property, message: "Names and labels must stay text." }));

module.exports = [
  require("@eslint/js").configs.recommended,
  // tsc knows the browser's names.
  { rules: { "no-undef": "off", "no-restricted-properties": ["error", ...sinks] } },
];
