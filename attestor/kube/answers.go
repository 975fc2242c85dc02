package kube

import (
	"context"
	"errors"
	"net/http"
	"sync/atomic"
	"time"
)

// recentAnswers remembers the HTTP statuses that explain a later failure.
type recentAnswers struct {
	throttledAt  atomic.Pointer[time.Time] // the last 429
	refusedSince atomic.Pointer[time.Time] // the start of the present run of 401s; nil after any other answer
}

func (a *apiServer) noteAnswer(status int) {
	if status == http.StatusTooManyRequests {
		a.answers.throttledAt.Store(new(a.cfg.Now()))
	}

	if status == http.StatusUnauthorized {
		a.answers.refusedSince.CompareAndSwap(nil, new(a.cfg.Now()))
	} else {
		a.answers.refusedSince.Store(nil)
	}
}

// keepsRefusing reports whether the API server has refused the members' token in every answer for lapseAfter.
func (a *apiServer) keepsRefusing() bool {
	since := a.answers.refusedSince.Load()
	return since != nil && a.cfg.Now().Sub(*since).Abs() >= lapseAfter
}

// timedOutThrottled reports whether a request ran out of time while the API server was turning requests away. Its 429
// has a Retry-After, so client-go waits and tries again until the deadline, and then reports only the deadline.
func (a *apiServer) timedOutThrottled(err error) bool {
	at := a.answers.throttledAt.Load()
	return at != nil && errors.Is(err, context.DeadlineExceeded) && a.cfg.Now().Sub(*at).Abs() < 2*a.cfg.RequestTimeout
}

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
