package diagnostics

import "slices"

// Listed returns the settings of shown.go.
func Listed() []string { return slices.Concat(shownWhole, shownOrigin) }
