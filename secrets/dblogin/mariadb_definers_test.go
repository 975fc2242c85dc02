package dblogin

import (
	"slices"
	"testing"
)

func TestPrivilegesIn(t *testing.T) {
	got := privilegesIn([]string{
		"GRANT `inner` TO `app`",
		"GRANT PROCESS ON *.* TO `app`",
		"GRANT SELECT, CREATE VIEW ON `sh``op`.* TO `app` WITH GRANT OPTION",
		"GRANT SELECT (`A`, `B), DROP`), INSERT ON `shop`.`t TO x` TO `app`",
		`GRANT EXECUTE ON PROCEDURE "shop"."p" TO "inner"`,
	})
	want := []string{
		"SELECT ON `sh``op`.*", "CREATE VIEW ON `sh``op`.*", "SELECT (`A`, `B), DROP`) ON `shop`.`t TO x`",
		"INSERT ON `shop`.`t TO x`", `EXECUTE ON PROCEDURE "shop"."p"`,
	}
	if !slices.Equal(got, want) {
		t.Errorf("privileges = %q, want %q", got, want)
	}
}
