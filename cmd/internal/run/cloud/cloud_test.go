package cloud

import (
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/testing/cloudtest"
	"countersign.io/countersign/internal/testing/idptest"
)

const shop = "spiffe://example.org/shop"

func tokenOf(t *testing.T, i *idptest.Issuer, name string, value any) Token {
	t.Helper()
	claims := map[string]any{"sub": shop, "aud": []string{AWSAudience}}
	claims[name] = value
	token, err := Parse(i.Token(claims))
	if err != nil {
		t.Fatal(err)
	}
	return token
}

func wantError(t *testing.T, err, kind error, says string) {
	t.Helper()
	if !errors.Is(err, kind) || !strings.Contains(fmt.Sprint(err), says) {
		t.Errorf("got %v: want %v with %q", err, kind, says)
	}
}

func TestAssume(t *testing.T) {
	i := idptest.New(t)
	clouds := &cloudtest.Clouds{Issuer: i.URL, Subject: shop, Roots: x509.NewCertPool()}
	clouds.Roots.AppendCertsFromPEM(i.CA)
	sts := httptest.NewServer(clouds)
	defer sts.Close()
	role := AWSRole{ARN: cloudtest.AWSRole, URL: sts.URL, Duration: 5 * time.Hour}
	_, err := role.Assume(t.Context(), tokenOf(t, i, "sub", shop))
	wantError(t, err, identity.ErrDenied, "check that --duration")
	clouds.MaxSession = role.Duration
	got, err := role.Assume(t.Context(), tokenOf(t, i, "sub", shop))
	if err != nil {
		t.Fatal(err)
	}
	printed, _ := json.Marshal(got)
	want := fmt.Sprintf(`{"Version":1,"AccessKeyId":"ASIASTANDIN","SecretAccessKey":"secret","SessionToken":%q,`+
		`"Expiration":%q}`, cloudtest.Granted, got.Expiration.Format(time.RFC3339))
	if string(printed) != want || time.Until(got.Expiration) < 4*time.Hour {
		t.Errorf("it prints %s", printed)
	}
	for says, token := range map[string]Token{
		"allows the subject " + shop + "2": tokenOf(t, i, "sub", shop+"2"),
		"incorrect token audience":         tokenOf(t, i, "aud", "other"),
		"token is expired":                 tokenOf(t, i, "exp", 1),
		"invalid issuer":                   tokenOf(t, i, "iss", "https://other.example"),
		"kid not found":                    tokenOf(t, idptest.New(t), "iss", i.URL),
	} {
		_, err := role.Assume(t.Context(), token)
		wantError(t, err, identity.ErrDenied, says)
	}
}

func TestAssumeAfterAPassingFailure(t *testing.T) {
	i := idptest.New(t)
	clouds := &cloudtest.Clouds{Issuer: i.URL, Subject: shop, Roots: x509.NewCertPool()}
	clouds.Roots.AppendCertsFromPEM(i.CA)
	for code, want := range map[string]error{
		"IDPCommunicationError": nil, "InvalidIdentityToken": nil, "ThrottlingException": nil,
		"AccessDenied": identity.ErrDenied, "RegionDisabledException": identity.ErrDenied,
	} {
		var failed atomic.Bool
		sts := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if failed.Swap(true) {
				clouds.ServeHTTP(w, r)
				return
			}
			http.Error(w, "<R><Error><Code>"+code+"</Code></Error></R>", http.StatusBadRequest)
		}))
		_, err := AWSRole{ARN: cloudtest.AWSRole, URL: sts.URL}.Assume(t.Context(), tokenOf(t, i, "sub", shop))
		if sts.Close(); !errors.Is(err, want) {
			t.Errorf("after %s: %v", code, err)
		}
	}
}

func TestAssumeThroughThrottlingAndAnOutage(t *testing.T) {
	i := idptest.New(t)
	var asked atomic.Int64
	clouds := &cloudtest.Clouds{Issuer: i.URL, Subject: shop, Roots: x509.NewCertPool(), Fault: func() int {
		return map[int64]int{1: http.StatusTooManyRequests, 2: http.StatusServiceUnavailable}[asked.Add(1)]
	}}
	clouds.Roots.AppendCertsFromPEM(i.CA)
	sts := httptest.NewServer(clouds)
	defer sts.Close()
	_, err := AWSRole{ARN: cloudtest.AWSRole, URL: sts.URL}.Assume(t.Context(), tokenOf(t, i, "sub", shop))
	if err != nil || asked.Load() != 3 {
		t.Errorf("%v after %d requests", err, asked.Load())
	}
}

func TestAssumeWithABadAnswer(t *testing.T) {
	token := tokenOf(t, idptest.New(t), "sub", shop)
	const partial = "<R><AssumeRoleWithWebIdentityResult><Credentials><AccessKeyId>a</AccessKeyId>" +
		"<SecretAccessKey>s3cret</SecretAccessKey><SessionToken>t</SessionToken></Credentials>" +
		"</AssumeRoleWithWebIdentityResult></R>"
	for _, c := range []struct {
		status     int
		body, says string
	}{
		{http.StatusTemporaryRedirect, "", "returned HTTP status 307"},
		{http.StatusOK, partial, "without credentials"},
		{http.StatusOK, "<R>" + strings.Repeat(" ", 2*maxAnswer) + "</R>", "without credentials"},
		{http.StatusBadGateway, "<R><Error><Code>X</Code><Message>a\n" + token.Raw + "</Message></Error></R>", "X: a"},
		{http.StatusBadRequest, "<R><Error><Code>IDPCommunicationError</Code></Error></R>", "IDPCommunicationError"},
	} {
		sts := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if r.URL.Path != "/" {
				t.Error("a redirect was followed")
			}
			w.Header().Set("Location", "/elsewhere")
			w.WriteHeader(c.status)
			fmt.Fprint(w, c.body)
		}))
		_, err := AWSRole{ARN: cloudtest.AWSRole, URL: sts.URL}.assumeOnce(t.Context(), token)
		sts.Close()
		wantError(t, err, identity.ErrUnavailable, c.says)
		for _, secret := range []string{token.Raw[:40], "s3cret", "\n"} {
			if strings.Contains(fmt.Sprint(err), secret) {
				t.Errorf("the error has %q: %v", secret, err)
			}
		}
	}
}

func TestEndpoint(t *testing.T) {
	arn := func(partition string) string { return "arn:" + partition + ":iam::123456789012:role/a/b" }
	for want, r := range map[string]AWSRole{
		"https://sts.amazonaws.com/":               {ARN: arn("aws")},
		"https://sts.eu-west-1.amazonaws.com/":     {ARN: arn("aws"), Region: "eu-west-1"},
		"https://sts.cn-north-1.amazonaws.com.cn/": {ARN: arn("aws-cn"), Region: "cn-north-1"},
		"https://sts.eusc-de-east-1.amazonaws.eu/": {ARN: arn("aws-eusc"), Region: "eusc-de-east-1"},
		"https://sts.example":                      {ARN: arn("aws-iso"), URL: "https://sts.example"},
	} {
		if got, err := r.Endpoint(); got != want {
			t.Errorf("got %s, %v: want %s", got, err, want)
		}
	}
	for says, r := range map[string]AWSRole{
		"--role-arn":      {ARN: "shop"},
		"--session-name":  {ARN: arn("aws"), SessionName: "a/b"},
		"--duration":      {ARN: arn("aws"), Duration: time.Minute},
		"the form https":  {ARN: arn("aws"), URL: "http://sts.example"},
		`region "a-b.c/"`: {ARN: arn("aws"), Region: "a-b.c/"},
		`region ""`:       {ARN: arn("aws-cn")},
		"Give --sts-url":  {ARN: arn("aws-iso"), Region: "us-iso-east-1"},
	} {
		_, err := r.Endpoint()
		wantError(t, err, identity.ErrInvalid, says)
	}
	if got := sessionName(shop + strings.Repeat("/long", 20) + "/end"); len(got) != 64 || got[55:] != ".long.end" {
		t.Errorf("the session of a long ID is %q", got)
	}
}

func TestTokensThatACloudWouldRefuse(t *testing.T) {
	i := idptest.New(t)
	_, err := Parse(i.Token(map[string]any{"iss": nil}))
	wantError(t, err, identity.ErrPrecondition, "oidc.issuer")
	_, err = Parse(i.Token(map[string]any{"iss": "spire"}))
	wantError(t, err, identity.ErrPrecondition, "oidc.issuer")
	_, err = Parse("a.b.c")
	wantError(t, err, identity.ErrInvalid, "cannot parse the JWT-SVID")
	wantError(t, tokenOf(t, i, "sub", shop).CheckAzure(), identity.ErrPrecondition, "ca.jwt_algorithm")
}
