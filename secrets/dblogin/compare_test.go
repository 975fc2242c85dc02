package dblogin

import "testing"

func TestExtraGrants(t *testing.T) {
	for line, want := range map[string]bool{
		"GRANT `shop_app` TO `cs_a`@`%`":                                false,
		"GRANT USAGE ON *.* TO `cs_a`@`%` WITH MAX_USER_CONNECTIONS 20": false,
		"GRANT PROCESS ON *.* TO `cs_a`@`%`":                            true,
		"GRANT USAGE ON `shop`.* TO `cs_a`@`%` WITH GRANT OPTION":       true,
		"GRANT PROXY ON `root`@`localhost` TO `cs_a`@`%`":               true,
	} {
		for _, m := range []*maria{{}, {isMySQL: true}} {
			if got := m.isExtraGrant(line); got != want {
				t.Errorf("%s is an extra grant (MySQL: %v): %v, want %v", line, m.isMySQL, got, want)
			}
		}
	}
}
