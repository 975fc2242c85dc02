package cluster_test

import (
	"bytes"
	"testing"

	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/server"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/server/servertest/world"
)

func TestKeyringIsClearedOnceSent(t *testing.T) {
	var given [][]byte
	w := world.New(t, func(c *server.Config) {
		c.Sealing.Keyring = func() ([]byte, error) {
			given = append(given, []byte("the keyring"))
			return given[len(given)-1], nil
		}
	}).Start(t)
	ask := memberv1.NewMemberClient(w.Dial(t, w.Certificate(t, "/countersign/member/m1")))
	for range 2 {
		res, err := ask.Keyring(servertest.Context(t), &memberv1.KeyringRequest{})
		if err != nil || string(res.Keyring) != "the keyring" {
			t.Fatalf("%v, %v", res, err)
		}
	}
	w.Stop()
	if err := <-w.Finished; err != nil {
		t.Error(err)
	}
	for _, k := range given {
		if !bytes.Equal(k, make([]byte, len(k))) {
			t.Errorf("it is there still: %q", k)
		}
	}
}
