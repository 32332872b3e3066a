"""The site of the benchmark `site`: articles with comments and likes."""
