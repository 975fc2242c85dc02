package vaultapi

import (
	"strings"
	"testing"
	"time"
)

func TestCredentialChoosesTheVerifier(t *testing.T) {
	w := newWorld(t)
	proxy := w.svid("spiffe://example.org/proxy", time.Hour, w.issuer)
	for _, mount := range []string{"kubernetes", "jwt", "cert", "kubernetes/prod", "gitlab"} {
		for _, shown := range []string{w.pod, w.pod + `\n`, w.goodJWT()} {
			w.expect(200, web, "GET auth/token/lookup-self", w.login(mount, shown, proxy))
		}
	}
	for _, body := range []string{`{"name":""}`, `{"name":"web"}`} {
		w.expect(200, "example.org/proxy", "PUT auth/tls/prod/login "+body, proxy)
		w.expect(403, "permission denied", "PUT auth/tls/prod/login "+body)
	}
	w.expect(200, "example.org/proxy", `PUT auth/cert/login {"name":"web","mount":null}`, proxy)
}

func TestLoginWithAForm(t *testing.T) {
	w := newWorld(t)
	proxy := w.svid("spiffe://example.org/proxy", time.Hour, w.issuer)
	for _, path := range []string{"POST auth/kubernetes/login ", "POST auth/cert/login "} {
		w.expect(200, web, path+"role=web&jwt="+w.pod+"%0A", proxy)
		w.expect(200, web, path+`{"role":"a&jwt=b&c","jwt":"`+w.pod+`"}`, proxy)
		w.expect(403, "permission denied", path+"role=web&jwt=garbage", proxy)
		w.expect(400, "missing jwt", path+"role=web&jwt=+", proxy)
		for _, body := range []string{"role=web&jwt=", "name=web", w.pod} {
			w.expect(400, "failed to parse", path+body, proxy)
		}
	}
}

func TestLoginNeverFallsBackToTheCertificate(t *testing.T) {
	w := newWorld(t)
	proxy := w.svid("spiffe://example.org/proxy", time.Hour, w.issuer)
	for _, path := range []string{"PUT auth/cert/login ", "PUT auth/prod/login "} {
		for _, token := range []string{
			"garbage", w.jwt(newKey(), "j", web, time.Hour, audience), w.jwt(newKey(), "ci", "job", time.Hour, "vault"),
		} {
			w.expect(403, `["permission denied"]`, path+`{"jwt":"`+token+`"}`, proxy)
		}
		for _, body := range []string{`{"jwt":7}`, `{"role_id":"a","secret_id":"s3cret"}`, `{"password":"s3cret"}`} {
			w.expect(400, "missing jwt", path+body, proxy)
		}
	}
	for _, line := range []string{
		`prod/login {"jwt":""}`, `prod/login {"jwt":" "}`, `prod/login {"jwt":null}`, `prod/login {"role":"web"}`,
		"kubernetes/login", "kubernetes/prod/login {}", "approle/login", "people/login/name",
		"k8s-prod/login", "k8s-prod/login {}", "k8s-prod/login null", `prod/login {"name":"web","jwt":""}`,
	} {
		w.expect(400, "missing jwt", "PUT auth/"+line, proxy)
	}
	w.expect(400, "missing jwt", "PUT auth/prod/login", proxy, [2]string{"Authorization", "Negotiate s3cret"})

	if !strings.Contains(w.log.String(), `level=INFO msg="rejected a request`) {
		t.Errorf("no rejected login is logged at the default level:\n%s", &w.log)
	}
}
