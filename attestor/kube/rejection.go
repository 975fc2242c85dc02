package kube

import (
	"fmt"
	"net/http"

	apierrors "k8s.io/apimachinery/pkg/api/errors"

	"countersign.io/countersign/internal/task/probe"
)

// CredentialVersion returns a text that changes when ProbeCluster is worth calling again after a rejection. A token
// file or a plugin renews a credential unseen, so the text also changes when the API server stops rejecting real work.
func (v *Verifier) CredentialVersion(name string) string {
	for _, c := range v.clusters.Load().all {
		if c.Name == name && c.api != nil {
			return fmt.Sprintln(c.api.recoveries.Load(), probe.FileVersions(c.Kubeconfig))
		}
	}
	return ""
}

// rejectsCredential reports whether the API server's last answer was a 401. For a joined cluster it waits for
// lapseAfter, because the paused probe keeps its error, which by then names the lapse and its cure.
func (a *apiServer) rejectsCredential() bool {
	if a.fixed != nil {
		return a.keepsRefusing()
	}
	return a.refusedSince.Load() != nil
}

func (a *apiServer) endRefusal() {
	if a.refusedSince.Swap(nil) != nil {
		a.recoveries.Add(1)
	}
}

// noteAnswers reports the status of each answer to a kubeconfig's client.
type noteAnswers struct {
	next     http.RoundTripper
	answered func(status int)
}

func (n noteAnswers) RoundTrip(r *http.Request) (*http.Response, error) {
	resp, err := n.next.RoundTrip(r)
	switch {
	case err == nil:
		n.answered(resp.StatusCode)
	case apierrors.IsUnauthorized(err): // from explainRefusal
		n.answered(http.StatusUnauthorized)
	}
	return resp, err
}
