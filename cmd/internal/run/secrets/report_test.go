package secrets

import (
	"fmt"
	"path/filepath"
	"testing"

	"countersign.io/countersign/cmd/internal/run/reporter"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/selfreport"
	"countersign.io/countersign/workloadapi/secrets"
)

func TestCausesOfAMissingSecret(t *testing.T) {
	const name = "shop/conf"
	_, noField := secrets.Selector{Name: name, Field: "token"}.Pick([]byte(`{"url": "a"}`))
	for why, want := range map[error]reporter.Failure{
		nil:                                 {},
		fmt.Errorf("template: %w", noField): {Cause: selfreport.SecretField, Name: name + "#token"},
		identity.ErrNotFound:                {Cause: selfreport.SecretMissing, Name: name},
		identity.ErrDenied:                  {Cause: selfreport.SecretDenied, Name: name},
		identity.ErrUnavailable:             {Cause: selfreport.SecretUnavailable, Name: name},
	} {
		if got := failureOf(name, why); got != want {
			t.Errorf("the error %v is reported as %+v, want %+v", why, got, want)
		}
	}
}

func TestUnreadableTemplateIsReportedWithItsPath(t *testing.T) {
	path := filepath.Join(t.TempDir(), "app.tmpl")
	for flag, want := range map[string]reporter.Failure{
		"CONFIG=" + path: {Cause: selfreport.Unreadable, Name: path},
		path:             {Cause: selfreport.Settings, Name: "exec"},
	} {
		_, err := New(Flags{TemplateFiles: []string{flag}})
		if got := reporter.OfSettings("exec", err); got != want {
			t.Errorf("the error %v is reported as %+v, want %+v", err, got, want)
		}
	}
}
