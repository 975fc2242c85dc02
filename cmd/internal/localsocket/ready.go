package localsocket

import (
	"context"
	"io"
	"net/http"
	"strings"
	"time"
)

// AskReady returns the answer of /ready at an agent's health address. It uses no HTTP proxy and follows no redirect,
// because only the process at that address can answer the question.
func AskReady(ctx context.Context, addr string) (ready bool, text string, err error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+addr+"/ready", nil)
	if err != nil {
		return false, "", err
	}
	client := http.Client{
		Timeout: 5 * time.Second, Transport: &http.Transport{DisableKeepAlives: true},
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
	}
	res, err := client.Do(req)
	if err != nil {
		return false, "", err
	}
	defer res.Body.Close()

	body, err := io.ReadAll(io.LimitReader(res.Body, 64<<10))
	return res.StatusCode == http.StatusOK, strings.TrimSpace(string(body)), err
}
