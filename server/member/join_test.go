package member

import (
	"os"
	"strings"
	"testing"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
)

func TestUnreachableNewMemberNamesItsAddress(t *testing.T) {
	dir := shortDir(t)
	first := startHere(t, dir, "m1", "", func(*member) {})
	token, err := first.adminClient(t).CreateToken(t.Context(),
		&adminv1.CreateTokenRequest{Purpose: identity.JoinServer})
	if err == nil {
		err = os.WriteFile(dir+"/token", []byte(token.Token), 0o600)
	}
	if err != nil {
		t.Fatal(err)
	}

	closed := freeAddress(t)
	second := launchHere(t, dir, "m2", "join_token_file: "+dir+"/token\nadvertise: "+closed+"\n", func(*member) {})
	var why string
	until(t, "the new member waits for a leader", func() bool {
		err := second.member.ready()
		if err == nil {
			t.Fatal("a member that nobody can reach is ready")
		}
		why = err.Error()
		return strings.Contains(why, "has not heard from a leader")
	})
	if !strings.Contains(why, "advertised address, "+closed) || strings.Contains(why, "out of date") {
		t.Errorf("the member says %q, want its address %s and no blame on its data", why, closed)
	}

	for _, m := range []*testMember{second, first} {
		m.stop()
		<-m.done
	}
}
