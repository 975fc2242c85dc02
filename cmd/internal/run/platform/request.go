package platform

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"net/url"
	"regexp"
	"strconv"
	"strings"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/retry"
)

const (
	requestTime = 10 * time.Second
	// tries is how often a service is asked that fails in passing, as in Google's compute/metadata/retry.go.
	tries = 6
	// updateTries take 79 s. Azure's service answers 410 for up to 70 s (Azure/azure-sdk-for-go#1848).
	updateTries = 13
	// maxPause limits the pause between tries, in units of Source.pause, and maxRetryAfter what a service can ask for.
	maxPause, maxRetryAfter = 8, 30
	maxReason               = 400
)

// request is one GET for a token.
type request struct {
	url           string
	query         url.Values // added to that of url
	header, value string
	secret        string                                // the part of value that no error may show
	field         string                                // of the JSON answer; empty: the body is the token
	proxy         func(*http.Request) (*url.URL, error) // nil for a metadata service, which is local
	updates       bool                                  // the service answers 404 or 410 while it is being updated
	advice        string                                // follows a failure's reason
}

// passingError is a failure that may pass.
type passingError struct {
	error
	retryAfter int // seconds
}

func (e passingError) Unwrap() error { return e.error }

// get repeats a request as the clouds' SDKs do, because a command that runs once has no later chance.
func (s *Source) get(ctx context.Context, r request) ([]byte, error) {
	most, backoff := tries, retry.Backoff{Min: s.pause / 4, Max: maxPause * s.pause}
	if r.updates {
		most, backoff.Min = updateTries, s.pause // Azure asks for at least a second
	}
	for n := 1; ; n++ {
		token, err := r.send(ctx)
		e, passing := errors.AsType[passingError](err)
		if !passing || n == most {
			return token, err
		}
		s.mu.Lock()
		s.failing = err
		s.mu.Unlock()
		if !retry.Sleep(ctx, max(backoff.Next(), time.Duration(e.retryAfter)*s.pause)) {
			return nil, err
		}
	}
}

// send follows no redirect, because the header may be a credential.
func (r request) send(ctx context.Context) ([]byte, error) {
	ctx, cancel := context.WithTimeout(ctx, requestTime)
	defer cancel()
	shown := identity.RedactURL(r.url)
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, r.url, nil)
	if err != nil {
		return nil, fmt.Errorf("%w: %q is not a URL", identity.ErrInvalid, shown)
	}
	query := req.URL.Query()
	maps.Copy(query, r.query)
	req.URL.RawQuery = query.Encode()
	req.Header.Set(r.header, r.value)
	resp, err := (&http.Transport{Proxy: r.proxy, DisableKeepAlives: true}).RoundTrip(req)
	if err != nil {
		return nil, r.unanswered(shown, err)
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(io.LimitReader(resp.Body, maxAnswer))
	switch {
	case resp.StatusCode != http.StatusOK:
		return nil, r.refused(shown, resp, body)
	case err != nil:
		return nil, r.unanswered(shown, err)
	case r.field == "":
		return body, nil
	}
	var answer map[string]any
	_ = json.Unmarshal(body, &answer) // fetch refuses the empty token
	token, _ := answer[r.field].(string)
	return []byte(token), nil
}

// unanswered is the error of a connection. A name that does not exist, or a bad certificate, does not pass.
func (r request) unanswered(shown string, cause error) error {
	err := fmt.Errorf("%w: the request to %s failed (%v). %s", identity.ErrUnavailable, shown, cause, r.advice)
	if name, ok := errors.AsType[*net.DNSError](cause); ok && name.IsNotFound {
		return err
	}
	_, network := errors.AsType[net.Error](cause)
	if network || errors.Is(cause, io.EOF) || errors.Is(cause, io.ErrUnexpectedEOF) {
		return passingError{error: err}
	}
	return err
}

// refused is the error of an answer other than 200.
func (r request) refused(shown string, resp *http.Response, body []byte) error {
	status := resp.StatusCode
	answer := strconv.Itoa(status)
	if reason := quote(reasonIn(body), r.secret); reason != "" {
		answer += " (" + reason + ")"
	}
	advice := r.advice
	outage := status == http.StatusRequestTimeout || status == http.StatusTooManyRequests ||
		status >= http.StatusInternalServerError || r.updates && status == http.StatusGone
	if outage {
		advice = "Try again later"
	}
	err := fmt.Errorf("%w: %s returned %s. %s", identity.ErrUnavailable, shown, answer, advice)
	if !outage && (!r.updates || status != http.StatusNotFound) {
		return err
	}
	seconds, _ := strconv.Atoi(resp.Header.Get("Retry-After"))
	return passingError{err, min(max(seconds, 0), maxRetryAfter)}
}

// reasonIn finds a refusal's reason. Azure's metadata service gives it as OAuth does, App Service and GitHub as a
// message, and Google as text. Other JSON and HTML are not passed on.
func reasonIn(body []byte) string {
	text := strings.TrimSpace(string(body))
	if !strings.HasPrefix(text, "{") && !strings.HasPrefix(text, "<") {
		return text
	}
	var said struct {
		Error       string
		Description string `json:"error_description"`
		Message     string
	}
	_ = json.Unmarshal(body, &said) // a field of another type stays empty
	return said.Error + " " + said.Description + " " + said.Message
}

// tokenLike matches a JSON Web Token, or its beginning.
var tokenLike = regexp.MustCompile(`eyJ[\w.-]{8,}`)

// quote makes another program's text fit for an error: one short line, without the secret or a token.
func quote(text, secret string) string {
	if secret != "" {
		text = strings.ReplaceAll(text, secret, "(a secret)")
	}
	text = strings.Join(strings.Fields(tokenLike.ReplaceAllString(text, "(a token)")), " ")
	return fmt.Sprintf("%.*s", maxReason, identity.Printable(text))
}
