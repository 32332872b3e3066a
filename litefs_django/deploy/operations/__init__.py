"""Operations on a deployed site, other than deploys. The machines are locked meanwhile."""
