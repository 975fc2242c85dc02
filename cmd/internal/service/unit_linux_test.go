package service

import "testing"

func TestUnitLimitsWrites(t *testing.T) {
	open := t.TempDir()
	u := unit{"ProtectSystem": "strict", "StateDirectory": "countersign", "ReadWritePaths": "-" + open}
	for dir, want := range map[string]bool{
		"/var/lib/countersign/audit": true, open + "/new": true,
		"/var/lib/countersign2": false, "/etc/countersign": false, t.TempDir(): false,
	} {
		if err := u.writable(dir); (err == nil) != want {
			t.Errorf("writable(%s) = %v, want success: %t", dir, err, want)
		}
	}
}
