// Package lapse marks the failures of a joined kube cluster whose API server no longer accepts the members' token. Such
// a failure lasts until somebody joins the cluster again, so nobody should wait for its end.
package lapse

import (
	"errors"
	"strings"
)

// Err is wrapped by those failures. Its text travels from members through agents to proxies, which may be of different
// releases, so it must not change.
var Err = errors.New("the join has lapsed")

// In reports whether a problem that another process has described is a lapse.
func In(problem string) bool { return strings.Contains(problem, Err.Error()) }
