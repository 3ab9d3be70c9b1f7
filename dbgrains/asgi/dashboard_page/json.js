// JSON without rounding. A JavaScript number has 53 bits, but an integer of Python has any size.

// An integer that a number cannot hold becomes a BigInt.
export const parseJson = (text) =>
  JSON.parse(text, (_, value, { source }) =>
    !Number.isSafeInteger(value) && /^-?\d+$/.test(source ?? "") ? BigInt(source) : value,
  );

export const toJson = (data, indent) =>
  JSON.stringify(data, (_, value) => (typeof value === "bigint" ? JSON.rawJSON(String(value)) : value), indent);

// Changes only the white space. Parsing would also turn 1.0 into 1, and sort the keys that are numbers.
export function indentJson(text) {
  let depth = 0;
  const newLine = () => `\n${"  ".repeat(depth)}`;
  return text.replace(/"(?:[^"\\]+|\\.)*"|\[\]|\{\}|[[\]{},:]|\s+/g, (token) => {
    if (token === "[" || token === "{") {
      depth += 1;
      return token + newLine();
    }
    if (token === "]" || token === "}") {
      depth -= 1;
      return newLine() + token;
    }
    return token === "," ? `,${newLine()}` : token === ":" ? ": " : token.trim();
  });
}
