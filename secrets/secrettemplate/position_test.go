package secrettemplate

import (
	"fmt"
	"strings"
	"testing"
)

func parseShort(file, text string) error {
	placeholders := strings.NewReplacer("JSON", "${countersign:a|json}", "YAML", "${countersign:a|yaml}",
		"SHELL", "${countersign:a#it's|shell}")
	_, err := Parse(file, placeholders.Replace(text), MaxFile)
	return err
}

func TestExtensionEndsTheGuessOfYAML(t *testing.T) {
	for file, text := range map[string]string{
		"a.rb": "connect(password: JSON)", "A.PY": "PASSWORD: str = JSON", "a.json": `"a": JSON // b`,
	} {
		if err := parseShort(file, text); err != nil {
			t.Errorf("%s rejects %q: %v", file, text, err)
		}
		for _, unknown := range []string{"rb", "a.yaml", "a.conf", file + ".yml"} {
			if parseShort(unknown, text) == nil {
				t.Errorf("%s accepts %q, want an error", unknown, text)
			}
		}
		for _, bad := range []string{`a = "b JSON c"`, "url: `db://u:JSON@h`", "a: b YAML"} {
			if parseShort(file, bad) == nil {
				t.Errorf("%s accepts %q, want an error", file, bad)
			}
		}
	}
}

// The escape must also be valid JSON, because a Ruby file may pass a literal here-document to a parser.
func TestOnlyRubyFilesEscapeInterpolation(t *testing.T) {
	for file, want := range map[string]string{"a.rb": `a: "\u0023\u007b1\u007d"`, "a.conf": `a: "#{1}"`} {
		for _, encoding := range []string{JSON, YAML} {
			parsed, err := Parse(file, "a: ${countersign:a|"+encoding+"}", MaxFile)
			if err != nil {
				t.Fatal(err)
			}
			if got, _ := renderWith(parsed, "#{1}"); got != want {
				t.Errorf("%s with %s has %s, want %s", file, encoding, got, want)
			}
		}
	}
}

func TestShellPosition(t *testing.T) {
	for want, scripts := range map[string][]string{
		"<nil>": {
			"export A=SHELL B=SHELL # c", `a="it's "SHELL"$b"`, "# it's\na=SHELL", `echo a: \" $# "b"#c SHELL`,
			"cat <<-'E' <<F\nit's\n\tE\n\"\nF\na=SHELL", "a=$((1 << 2))\ncat <<<SHELL\nb=$(c SHELL)",
			"a \\\n  --b=SHELL", "a <<E SHELL\nE", `a=$'\'' b='\' c=SHELL`,
			`a="$(b SHELL)"`, `a="$(b "it's" | tr -d '"')" c=SHELL`, `a="${b:-"c"} $((1 << 2)) (}" d=${e:-SHELL}`,
			"case $a in b) c=SHELL", `a="$(b $((2*(1+1))) SHELL)"`, "a=$(((2*(1+1)) << 2))\nb=SHELL",
			"url=$(base)#token=SHELL", "a=$((1))#SHELL", "a=b#SHELL", "a <<E 'b' SHELL\nE",
		},
		"in quotes": {
			`a="SHELL"`, "a='SHELL'", "mysql -p'a SHELL b'", "a=\"b\nSHELL\n\"", "a=`b SHELL`", "a=$SHELL", `a=\SHELL`,
			`a="\" SHELL b"`, `a="$(curl -u "me:SHELL")"`, `a="${b:-"SHELL"}"`, `a="$(b) SHELL"`,
			`a="$( (b); c "SHELL")"`, "a=\"`b \"SHELL\"`\"",
			`a="$(b $((2*(1+1))) "SHELL")"`, "a=`b \\`c SHELL\\``",
		},
		"in arithmetic": {"a=$((SHELL + 1))", `a="$(((1+(2)) * SHELL))"`, "((a = SHELL))"},
		"in a comment": {
			"#a=SHELL", "a\n#b=SHELL", "a=1 # was SHELL", "a;#SHELL", "(#SHELL", "(a)# SHELL", "a=$(#SHELL",
		},
		"in a here-document": {"cat <<E\na=SHELL\nE", "cat << 'E' # b\nEE\nSHELL\nE", "cat <<E <<F\nE\nSHELL\nF"},
	} {
		for _, script := range scripts {
			if err := parseShort("out", script); !strings.Contains(fmt.Sprint(err), want) {
				t.Errorf("%q: got %v, want %s", script, err, want)
			}
		}
	}
}
