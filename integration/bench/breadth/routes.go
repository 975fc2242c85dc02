package breadth

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"os"
	"slices"
	"strings"
)

// consolePages fetches each page with all of its parts.
func consolePages() []sequence {
	page := func(b bound, address string) row {
		path, query, _ := strings.Cut(address, "?")
		call := func(ctx context.Context, in *installation) error {
			body, err := in.fetch(ctx, http.MethodGet, "$CONSOLE/"+path+"?wait=1&"+query, "", http.StatusOK)
			if err == nil && strings.Contains(body, "warn failure") {
				err = fmt.Errorf("a part of the page failed: %s", body)
			}
			return err
		}
		return row{name: "console: " + address, bound: b, call: call, page: path}
	}

	// The pages of an entry, an agent and a secret also search the audit log.
	return each(
		page(growthOnly, "overview"), page(growthOnly, "search"), page(growthOnly, "search?q=sa"),
		page(oneRecord, "identity?id=$NS/sa/a0"), page(oneRecord, "explain?selector=k8s:ns:t7"),
		page(growthOnly, "entries"), page(growthOnly, "entry?id=$ENTRY"),
		page(growthOnly, "agents"), page(growthOnly, "agent?id=$AGENT"),
		page(growthOnly, "services"), page(growthOnly, "services?show=all"),
		page(growthOnly, "services?name=$TD/ns/t0/sa/a8"),
		page(growthOnly, "rules"), page(growthOnly, "rules?from=$NS/sa/a0&to=$NS/sa/a1"),
		page(oneRecord, "rule?id=t7-in0"),
		page(growthOnly, "secrets"), page(growthOnly, "secret?name=t7/a0/key"),
		page(growthOnly, "federation"), page(growthOnly, "acme"), page(growthOnly, "revocations"),
		page(growthOnly, "teams"), page(growthOnly, "audit"), page(growthOnly, "audit?on=t8/a0/key"),
		page(growthOnly, "record?id=1&time=2027-01-01T00:00:00Z"),
	)
}

// routes are the member's HTTP ports. The Vault API sees the SVID of a pod of the team t7.
func routes() []sequence {
	request := func(method, url, body string, statuses ...int) row {
		call := func(ctx context.Context, in *installation) error {
			_, err := in.fetch(ctx, method, url, body, statuses...)
			return err
		}
		return row{name: method + " " + url, bound: oneRecord, call: call}
	}
	get := func(url string) row { return request(http.MethodGet, url, "", http.StatusOK) }
	post := func(url, body string) row {
		return request(http.MethodPost, url, body, http.StatusOK, http.StatusNoContent)
	}

	const lease = `{"lease_id": "$LEASE"}`
	return append(each(
		get("$HEALTH/live"), get("$HEALTH/ready"), get("$HEALTH/metrics"),
		get("$PUBLIC/bundle"), get("$PUBLIC/.well-known/openid-configuration"), get("$PUBLIC/keys"),
		get("$ACME/acme/directory"), get("$ACME/roots.pem"),
		row{name: "ACME: a new client and its order", bound: oneRecord, call: orderCertificate},

		get("$VAULT/sys/health"), get("$VAULT/sys/seal-status"), get("$VAULT/sys/leader"),
		get("$VAULT/sys/internal/ui/mounts/secret"), get("$VAULT/auth/token/lookup-self"),
		post("$VAULT/auth/cert/login", "{}"),
		post("$VAULT/auth/kubernetes/login", `{"role": "a1", "jwt": "$TOKEN"}`),
		get("$VAULT/secret/data/t7/a0/key"), get("$VAULT/secret/metadata/t7/a0/key"),
		request(http.MethodGet, "$VAULT/secret/data/t8/a0/key", "", http.StatusForbidden),
		request("LIST", "$VAULT/secret/metadata/", "", http.StatusOK, http.StatusForbidden, http.StatusNotFound),
		post("$VAULT/transit/encrypt/shared", `{"plaintext": "dGV4dA=="}`),
		post("$VAULT/transit/sign/releases", `{"input": "dGV4dA=="}`),
		post("$VAULT/transit/hmac/shared", `{"input": "dGV4dA=="}`),
		get("$VAULT/database/creds/db0"),
	), sequence{
		post("$VAULT/sys/leases/lookup", lease), post("$VAULT/sys/leases/renew", lease),
		post("$VAULT/sys/leases/revoke", lease),
	})
}

// fetch makes a request, after it has replaced the variables in the URL and the body.
func (in *installation) fetch(ctx context.Context, method, url, body string, statuses ...int) (string, error) {
	url, body = os.Expand(url, in.variable), os.Expand(body, in.variable)
	req, err := http.NewRequestWithContext(ctx, method, url, strings.NewReader(body))
	if err != nil {
		return "", err
	}
	resp, err := in.http.Do(req)
	if err != nil {
		return "", err
	}
	defer resp.Body.Close()

	answer, err := io.ReadAll(resp.Body)
	if err == nil && !slices.Contains(statuses, resp.StatusCode) {
		err = fmt.Errorf("%s %s: %s: %s", method, url, resp.Status, answer)
	}
	return string(answer), err
}
