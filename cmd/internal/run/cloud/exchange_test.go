package cloud

import (
	"crypto/x509"
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/url"
	"strings"
	"testing"

	"countersign.io/countersign/internal/testing/cloudtest"
	"countersign.io/countersign/internal/testing/idptest"
)

// exchange posts a form as a cloud's SDK does, and returns the status, then the error or the token, then Retry-After.
func exchange(t *testing.T, clouds *cloudtest.Clouds, path string, form url.Values) string {
	t.Helper()
	req := httptest.NewRequestWithContext(t.Context(), http.MethodPost, path, strings.NewReader(form.Encode()))
	req.Header.Set("Content-Type", "application/x-www-form-urlencoded")
	rec := httptest.NewRecorder()
	clouds.ServeHTTP(rec, req)
	var answer struct {
		Error string `json:"error"`
		Token string `json:"access_token"`
	}
	if err := json.Unmarshal(rec.Body.Bytes(), &answer); err != nil {
		t.Fatal(err)
	}
	return strings.TrimSpace(fmt.Sprintf("%d %s %s", rec.Code, answer.Error+answer.Token,
		rec.Header().Get("Retry-After")))
}

// The SDKs of Google and Azure do the exchange themselves, and repeat it with the token that they were given.
func TestExchangeThroughThrottlingAndAnOutage(t *testing.T) {
	i := idptest.New(t)
	fault := 0
	clouds := &cloudtest.Clouds{
		Issuer: i.URL, Subject: shop, Roots: x509.NewCertPool(), Fault: func() int { return fault },
	}
	clouds.Roots.AppendCertsFromPEM(i.CA)
	answer := ForGoogle(tokenOf(t, i, "aud", cloudtest.GoogleProvider), nil)
	google := url.Values{
		"grant_type": {"urn:ietf:params:oauth:grant-type:token-exchange"}, "audience": {cloudtest.GoogleProvider},
		"subject_token_type": {answer.TokenType}, "subject_token": {answer.IDToken},
	}
	entra := url.Values{ // the issuer signs with ES256, so the request that gets through is refused
		"grant_type": {"client_credentials"}, "client_id": {cloudtest.AzureClient},
		"client_assertion_type": {"urn:ietf:params:oauth:client-assertion-type:jwt-bearer"},
		"client_assertion":      {tokenOf(t, i, "aud", AzureAudience).Raw},
	}
	for _, c := range []struct {
		fault         int
		google, entra string
	}{
		{http.StatusTooManyRequests, "429 quota_exceeded", "429 temporarily_unavailable 1"},
		{http.StatusServiceUnavailable, "503 temporarily_unavailable", "503 temporarily_unavailable 1"},
		{0, "200 " + cloudtest.Granted, "400 invalid_client"},
	} {
		fault = c.fault
		if got := exchange(t, clouds, "/v1/token", google); got != c.google {
			t.Errorf("Google answers %q, want %q", got, c.google)
		}
		if got := exchange(t, clouds, "/"+cloudtest.AzureTenant+"/oauth2/v2.0/token", entra); got != c.entra {
			t.Errorf("Entra answers %q, want %q", got, c.entra)
		}
	}
}
