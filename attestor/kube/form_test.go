package kube

import (
	"cmp"
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/go-jose/go-jose/v4/jwt"
)

func TestTokenMustNameItsAccountPodAndNode(t *testing.T) {
	for name, row := range map[string]struct {
		edit      func(*tokenClaims)
		rejection string
	}{
		"complete":           {func(*tokenClaims) {}, ""},
		"no namespace":       {func(c *tokenClaims) { c.Kubernetes.Namespace = "" }, "not a Kubernetes"},
		"no account":         {func(c *tokenClaims) { c.Kubernetes.ServiceAccount.Name = "" }, "not a Kubernetes"},
		"no pod name":        {func(c *tokenClaims) { c.Kubernetes.Pod.Name = "" }, "not bound to a pod"},
		"no node name":       {func(c *tokenClaims) { c.Kubernetes.Node.Name = "" }, "does not name the pod's node"},
		"malformed node UID": {func(c *tokenClaims) { c.Kubernetes.Node.UID = "a/b" }, "node UID"},
	} {
		c := &tokenClaims{Claims: jwt.Claims{Issuer: "issuer", Expiry: new(jwt.NumericDate)}}
		k := &c.Kubernetes
		k.Namespace, k.ServiceAccount.Name = "shop", "web"
		k.Pod, k.Node = &ref{Name: "web", UID: "1"}, &ref{Name: "node", UID: "2"}
		row.edit(c)
		c.Subject = c.username()
		err := cmp.Or(c.checkForm(), c.checkBinding())
		if (err == nil) != (row.rejection == "") || !strings.Contains(fmt.Sprint(err), row.rejection) {
			t.Errorf("%s: got the error %v, want the rejection %q", name, err, row.rejection)
		}
	}
}

// A cluster without keys leaves the signature to TokenReview. One whose keys could not be read must not pass for that.
func TestFaultyClusterMatchesNoToken(t *testing.T) {
	reviewing, faulty := &cluster{}, &cluster{fault: errors.New("no usable key")}
	if got := new(token).matching([]*cluster{faulty, reviewing}); len(got) != 1 || got[0] != reviewing {
		t.Errorf("got %d matching clusters, want only the one without a fault", len(got))
	}
}
