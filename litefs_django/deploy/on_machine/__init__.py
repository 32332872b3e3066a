"""The parts of litefs_deploy that run on the machines, as the user of the site."""
