"""Released import paths of the policy API. These modules only re-export, and are frozen."""
