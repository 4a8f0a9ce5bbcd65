export default { output: { path: "generated", tsConfigPath: `${process.cwd()}/tsconfig.json` } };
