// Extends the options with which the theme initializes Mermaid. Only pages with a diagram load this file.
{
  const { mermaid } = window;
  const initialize = mermaid.initialize;
  mermaid.initialize = (options) =>
    initialize({
      ...options,
      // Narrow enough to read on a phone.
      sequence: {
        ...options.sequence,
        mirrorActors: false,
        width: 100,
        height: 40,
        actorMargin: 30,
        diagramMarginX: 10,
      },
      // The theme misses these elements, which makes arrowheads invisible on a dark background.
      themeCSS: `${options.themeCSS}
      [id$="-arrowhead"] path, [id$="-crosshead"] path {
        fill: var(--md-mermaid-edge-color); stroke: var(--md-mermaid-edge-color);
      }
      .actor-line { stroke: var(--md-default-fg-color--lighter); }
      .activation0, .activation1 { fill: var(--md-mermaid-node-bg-color); stroke: var(--md-mermaid-node-fg-color); }`,
    });
}
