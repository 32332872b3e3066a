"""What the owner does with a deployed site, apart from deploys. The machines are locked meanwhile."""
