package kube

import "net/http"

// noteAnswers reports the status of each answer to a kubeconfig's client, so that throttling is noticed.
type noteAnswers struct {
	next     http.RoundTripper
	answered func(status int)
}

func (n noteAnswers) RoundTrip(r *http.Request) (*http.Response, error) {
	resp, err := n.next.RoundTrip(r)
	if err == nil {
		n.answered(resp.StatusCode)
	}
	return resp, err
}
