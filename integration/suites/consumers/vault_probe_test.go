//go:build integration

package consumers

import (
	"crypto/rand"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/integration/internal/harness"
)

// belowVault starts a leader and a follower, each with its own file. login has a verb for the file's path.
func belowVault(t *testing.T, v *realVault, login string, files [2]string) *harness.World {
	v.pki()
	settings := func(file string) string {
		return fmt.Sprintf("ca: {ttl: 10h, upstream: {vault: {pki: pki, address: 'https://%s', ca_file: %s, %s}}}\n",
			v.address, v.caFile, fmt.Sprintf(login, file))
	}
	w := harness.NewWorld(t, 1, settings(files[0]))
	w.ServerYAML = settings(files[1])
	if _, err := w.StartMember(w.Ctx); err != nil {
		t.Fatal(err)
	}
	w.DependencyStates("issuing", "ca.upstream", "ok ok")
	return w
}

func TestVaultProbeOfTokens(t *testing.T) {
	harness.Slow(t)
	t.Parallel()
	v := startVault(t)
	v.appRole() // for its policy
	files := [2]string{filepath.Join(v.dir, "leader"), filepath.Join(v.dir, "follower")}
	give := func(member int, policy string, withoutDefault bool) (revoke func()) {
		token := rand.Text()
		v.do(http.MethodPost, "auth/token/create", map[string]any{
			"id": token, "policies": []string{policy}, "period": "24h", "no_default_policy": withoutDefault,
		}, nil)
		harness.WriteFile(t, files[member], []byte(token))
		return func() { v.do(http.MethodPost, "auth/token/revoke", map[string]any{"token": token}, nil) }
	}
	revoke := give(0, "countersign", false)
	give(1, "countersign", false)
	w := belowVault(t, v, "token_file: %s", files)
	want := func(states string, words ...string) {
		t.Helper()
		w.DependencyStates("issuing", "ca.upstream", states, words...)
	}
	certificates := func() int {
		var list struct{ Keys []string }
		v.do("LIST", "pki/certs", nil, &list)
		return len(list.Keys)
	}
	before := certificates()

	revoke()
	revoke = give(1, "countersign", true)
	want("failing not_verified", "on "+w.Members[0].Name+" since", "was revoked")
	give(0, "countersign", false)
	want("ok not_verified")
	wide := w.Countersign(nil, "check", "-o", "wide", "--socket", w.Members[1].Socket).Out
	if !strings.Contains(wide, "ca.upstream (upstream)\n    "+w.Members[0].Name+": ok, last success at 20") {
		t.Errorf("check -o wide does not list the upstream:\n%s", wide)
	}
	revoke()
	give(0, "default", false)
	want("failing failing", `do not allow "update"`, "was revoked")
	give(0, "countersign", false)
	give(1, "countersign", false)
	want("ok ok")
	v.do(http.MethodPost, "sys/seal", nil, nil)
	want("failing failing", "sealed")
	v.do(http.MethodPost, "sys/unseal", map[string]any{"key": v.unsealKey}, nil)
	want("ok ok")
	if after := certificates(); after != before {
		t.Errorf("Vault has %d certificates after the probes, want %d as before", after, before)
	}
	v.do(http.MethodDelete, "pki/root", nil, nil)
	want("failing failing", "ca_chain")
}

// One member's wrong secret ID must not make Vault lock the role that all members share.
func TestVaultProbeOfAWrongSecretID(t *testing.T) {
	harness.Slow(t)
	t.Parallel()
	v := startVault(t)
	role, file := v.appRole()
	v.do(http.MethodPost, "sys/auth/approle/tune", map[string]any{"user_lockout_config": map[string]any{
		"lockout_threshold": "2", "lockout_duration": time.Hour.String(),
	}}, nil)
	v.do(http.MethodPost, "auth/approle/role/countersign",
		map[string]any{"token_ttl": "1h", "token_max_ttl": "2h"}, nil)
	secret, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	harness.WriteFile(t, file+"2", secret)
	w := belowVault(t, v, "approle: {role_id: "+role+", secret_id_file: %s}", [2]string{file, file + "2"})
	follower := w.Members[1]
	follower.Kill()
	harness.WriteFile(t, file+"2", []byte("outdated"))
	if err := w.RestartMember(w.Ctx, follower); err != nil {
		t.Fatal(err)
	}
	w.DependencyStates("issuing", "ca.upstream", "ok failing", "auth/approle/login")
	w.Eventually("that member leads, and so polls Vault too", func() (err error) {
		if w.Leader(w.Ctx) != follower {
			_, err = w.Admin(w.Ctx, "cluster", "transfer-leader")
		}
		return err
	})
	harness.WriteFile(t, file+"2", secret)
	w.DependencyStates("issuing", "ca.upstream", "ok ok")
}

// sealedBelowVault starts a member that has its upstream CA and its seal key in Vault.
func sealedBelowVault(t *testing.T, v *realVault, login, more string) *harness.World {
	v.pki()
	client := fmt.Sprintf("address: 'https://%s', ca_file: %s, %s", v.address, v.caFile, login)
	return harness.NewWorld(t, 1, fmt.Sprintf("ca: {ttl: 10h, upstream: {vault: {pki: pki, %s}}}\n"+
		"seal: {key: 'transit:transit/countersign', vault: {%[1]s}}\n%s", client, more))
}

func TestVaultProbeSpendsNoUseOfAToken(t *testing.T) {
	harness.Slow(t)
	t.Parallel()
	for _, method := range []string{"token", "approle"} {
		t.Run(method, func(t *testing.T) {
			v := startVault(t)
			role, file := v.appRole()
			login := "approle: {role_id: " + role + ", secret_id_file: " + file + "}"
			v.do(http.MethodPost, "auth/approle/role/countersign",
				map[string]any{"token_ttl": "1h", "token_max_ttl": "2h", "token_num_uses": 30}, nil)
			if method == "token" {
				token := rand.Text()
				v.do(http.MethodPost, "auth/token/create", map[string]any{
					"id": token, "policies": []string{"countersign"}, "period": "24h", "num_uses": 30,
				}, nil)
				harness.WriteFile(t, file, []byte(token))
				login = "token_file: " + file
			}
			w := sealedBelowVault(t, v, login, "")

			before := v.usesLeft()
			for _, name := range []string{"ca.upstream", "seal.key"} {
				if err := os.Chtimes(file, time.Now(), time.Now()); err != nil { // so that the check probes again
					t.Fatal(err)
				}
				w.DependencyStates("seal", name, "not_verified")
			}
			if after := v.usesLeft(); after != before || before == 0 || before > 30 {
				t.Errorf("%d uses were left before the checks and %d after, want one unchanged token", before, after)
			}
			if usable, _ := w.Metric(w.Members[0].Health, "countersign_kek_usable"); usable != 1 {
				t.Error("a seal key that is not verified counts as unusable")
			}
		})
	}
}

// usesLeft adds up the remaining uses of all limited tokens.
func (v *realVault) usesLeft() (sum int) {
	var accessors struct{ Keys []string }
	v.do("LIST", "auth/token/accessors", nil, &accessors)
	for _, accessor := range accessors.Keys {
		var token struct {
			Uses int `json:"num_uses"`
		}
		v.do(http.MethodPost, "auth/token/lookup-accessor", map[string]any{"accessor": accessor}, &token)
		sum += token.Uses
	}
	return sum
}

func TestVaultProbeOfRetiredAndDeletedKeys(t *testing.T) {
	harness.Slow(t)
	t.Parallel()
	v, dir := startVault(t), filepath.Join(t.TempDir(), "backups")
	w := sealedBelowVault(t, v, "token_file: "+v.token, "backup: {dir: "+dir+", key: 'transit:transit/backup'}\n")
	v.do(http.MethodPost, "transit/keys/countersign/rotate", map[string]any{}, nil)
	v.do(http.MethodPost, "transit/keys/countersign/config", map[string]any{"min_decryption_version": 2}, nil)
	w.DependencyStates("seal", "seal.key", "failing", "countersign seal rewrap")
	w.MustAdmin("seal", "rewrap")
	w.DependencyStates("seal", "seal.key", "ok")

	w.DependencyStates("backups", "backup.key", "ok")
	v.do(http.MethodPost, "transit/keys/backup/config", map[string]any{"deletion_allowed": true}, nil)
	v.do(http.MethodDelete, "transit/keys/backup", nil, nil)
	w.DependencyStates("backups", "backup.key", "failing", "no longer exists")
	w.Members[0].Kill()
	if err := w.RestartMember(w.Ctx, w.Members[0]); err != nil {
		t.Fatal(err)
	}
	w.DependencyStates("backups", "backup.key", "failing", "no longer exists")
}

func TestVaultProbeOfALockedRole(t *testing.T) {
	harness.Slow(t)
	t.Parallel()
	v := startVault(t)
	role, file := v.appRole()
	w := sealedBelowVault(t, v, "approle: {role_id: "+role+", secret_id_file: "+file+"}", "")
	for range 5 { // as five other members with an outdated file would
		wrong := map[string]any{"role_id": role, "secret_id": "outdated"}
		if v.root.Do(t.Context(), http.MethodPost, "auth/approle/login", wrong, nil) == nil {
			t.Fatal("Vault accepts a wrong secret ID")
		}
	}
	v.do(http.MethodPost, "sys/leases/revoke-prefix/auth/approle/login", map[string]any{}, nil)
	w.DependencyStates("seal", "seal.key", "failing", "sys/locked-users/MOUNT_ACCESSOR/unlock/ROLE_ID")

	var mount struct{ Accessor string }
	v.do(http.MethodGet, "sys/auth/approle", nil, &mount)
	v.do(http.MethodPost, "sys/locked-users/"+mount.Accessor+"/unlock/"+role, map[string]any{}, nil)
	if err := os.Chtimes(file, time.Now(), time.Now()); err != nil {
		t.Fatal(err)
	}
	w.DependencyStates("seal", "seal.key", "ok")
	w.DependencyStates("issuing", "ca.upstream", "ok")
}
