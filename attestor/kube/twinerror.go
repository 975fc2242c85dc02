package kube

// This file describes a Kubernetes cluster that seems to be registered under two names.
//
// That happens without any write when the members are restored into a cluster that was joined. The registration of the
// lost cluster says "in-cluster", so it then leads to the joined cluster's API server and has that cluster's keys.

import (
	"errors"
	"fmt"
)

// LostClusterGuide is the page with the recovery.
const LostClusterGuide = "docs/fix/lost-kubernetes-cluster.md"

// ErrMoved marks the finding that the members run in a joined cluster under the name of another. A check that could
// not be made does not have this mark.
var ErrMoved = errors.New("the members seem to run in a joined cluster")

// TwinError is the fault of a registration that has a signing key of another one.
type TwinError struct {
	// Other is the name of the other registration.
	Other string
	// Survivor is the one of the two into which the members may have been restored. It is empty if neither fits.
	Survivor string
}

// TwinError must stay short, because members cut the problems that they report to each other at 256 bytes. Its advice
// is conditional, because a hostile cluster can cause this fault by publishing another cluster's keys.
func (e *TwinError) Error() string {
	fault := fmt.Sprintf("Kubernetes cluster %q has the same signing key. ", e.Other)
	if e.Survivor == "" {
		return fault + "If both are one cluster, keep only the name under which its pods got their IDs. Otherwise, " +
			"give each its own key or audience"
	}
	return fault + fmt.Sprintf("If the members were restored into %q, keep that name and follow %s. Otherwise, give "+
		"each cluster its own key", e.Survivor, LostClusterGuide)
}
