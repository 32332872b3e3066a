"""The programs that root runs or installs on a machine. Each call sends their text through ssh."""
