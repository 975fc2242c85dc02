package clidoc

import (
	"cmp"
	"go/ast"
	"go/parser"
	"go/token"
	"io/fs"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

// notVerbs follow the name of a group of commands in a sentence, or in the label of a signature or key.
var notVerbs = []string{"and", "manages", "checkpoint", "fingerprint", "lasting", "message"}

// CheckAdvice checks each call of the program in the strings of the product. Its command and flags must exist, and the
// command must take its arguments. A sentence that only names a command must have a placeholder for each too.
func CheckAdvice(t *testing.T, root *cobra.Command) {
	t.Helper()
	call := regexp.MustCompile(`(?:^|[ "(\x60])` + root.Name() + `((?: [a-z][a-z0-9-]*)+)`)
	source, calls := os.DirFS("../../.."), 0
	err := fs.WalkDir(source, ".", func(path string, _ fs.DirEntry, err error) error {
		if path == "integration" {
			return fs.SkipDir
		}
		if err != nil || !strings.HasSuffix(path, ".go") || strings.HasSuffix(path, "_test.go") {
			return err
		}
		code, err := fs.ReadFile(source, path)
		if !strings.Contains(string(code), root.Name()+" ") {
			return err
		}
		texts, err := textsOf(code)
		for _, text := range texts {
			for _, at := range call.FindAllStringSubmatchIndex(text.value, -1) {
				line, _, _ := strings.Cut(strings.ReplaceAll(text.value[at[2]:], "\\\n", ""), "\n")
				line, _, _ = strings.Cut(line, "`")
				if text.value[at[0]] == '"' {
					line, _, _ = strings.Cut(line, `"`)
				}
				cmd, rest, _ := root.Find(strings.Fields(text.value[at[2]:at[3]]))
				if cmd == root { // the program's name in a sentence
					continue
				}
				calls++
				lineBefore := text.value[strings.LastIndexByte(text.value[:at[0]+1], '\n')+1 : at[0]]
				isExample := text.value[at[0]] == ' ' && lineBefore != "" && strings.TrimSpace(lineBefore) == ""
				isSuggested := strings.HasSuffix(text.value[:at[0]+1], ": `")
				fault := judgeCall(cmd, rest, line, text.pasted || isExample || isSuggested)
				if fault != "" {
					t.Errorf("%s: the advice %s%s does not run as printed: %s", path, root.Name(), line, fault)
				}
			}
		}
		return err
	})
	if err != nil || calls < 20 {
		t.Errorf("found %d calls of %s, want 20 or more: %v", calls, root.Name(), err)
	}
}

// text is a string of the product. %s stands for each part that is not constant.
type text struct {
	value  string
	pasted bool // it is the command of a finding
}

func textsOf(code []byte) (all []text, _ error) {
	file, err := parser.ParseFile(token.NewFileSet(), "", code, parser.SkipObjectResolution)
	if err != nil {
		return nil, err
	}
	ast.Inspect(file, func(n ast.Node) bool {
		switch n := n.(type) {
		case *ast.CallExpr:
			if method, ok := n.Fun.(*ast.SelectorExpr); ok && method.Sel.Name == "Command" && len(n.Args) == 1 {
				all = append(all, text{joined(n.Args[0]), true})
			}
		case *ast.BinaryExpr:
			if value := joined(n); value != "%s" {
				all = append(all, text{value: value})
				return false
			}
		case *ast.BasicLit:
			all = append(all, text{value: joined(n)})
		}
		return true
	})
	return all, nil
}

func joined(e ast.Expr) string {
	if sum, ok := e.(*ast.BinaryExpr); ok && sum.Op == token.ADD {
		return joined(sum.X) + joined(sum.Y)
	}
	if literal, ok := e.(*ast.BasicLit); ok && literal.Kind == token.STRING {
		value, _ := strconv.Unquote(literal.Value) // the parser has accepted it
		return value
	}
	return "%s"
}

var (
	shellWord = regexp.MustCompile(`(?:'[^']*'|"[^"]*"|\$\([^)]*\)|\S)+`)
	// plainWord may be an argument, or the sentence going on.
	plainWord = regexp.MustCompile(`^[a-z][a-z']*$`)
	notAWord  = regexp.MustCompile(`^(?:[#|<>&(]|2>)`)
)

// judgeCall says what is wrong with the call of cmd that a line begins with. rest has the plain words after its name.
// Unless the line is pasted as a whole, a plain word is an argument only before a flag.
func judgeCall(cmd *cobra.Command, rest []string, line string, pasted bool) (fault string) {
	if !cmd.Runnable() {
		if len(rest) > 0 && !slices.Contains(notVerbs, rest[0]) {
			return "there is no such command"
		}
		return ""
	}
	if cmd.Name() == "exec" { // the rest of the line is another program's
		return ""
	}
	words := shellWord.FindAllString(line, -1)
	depth := strings.Count(cmd.CommandPath(), " ")
	least, most := 0, 0
	ended := words[depth-1] != strings.TrimRight(words[depth-1], `.,;:)"`)
	for i := depth; i < len(words) && !ended && !notAWord.MatchString(words[i]); i++ {
		word := strings.TrimRight(words[i], `.,;:)`)
		switch {
		case word == "--help", word == "--%s":
			return ""
		case word == "--" && strings.Contains(cmd.Use, "-- COMMAND"): // the rest is another program's
			return ""
		case word == "--": // it only ends the flags
		case len(word) > 1 && word[0] == '-':
			name, _, hasValue := strings.Cut(strings.Trim(word, `-"`), "=")
			f := flagOf(cmd, strings.TrimSuffix(name, "%s"))
			if f == nil {
				return "there is no flag " + word
			}
			if f.NoOptDefVal == "" && !hasValue && word == words[i] && i+1 < len(words) {
				i++
			}
		case plainWord.MatchString(word):
			ended = !pasted && (i+1 == len(words) || !strings.HasPrefix(words[i+1], "--"))
			if !ended {
				most++
			}
		case strings.HasPrefix(word, "%") && most > 0: // it may also be flags, or nothing
			most++
		default:
			least, most = least+1, most+1
		}
		ended = ended || words[i] != strings.TrimRight(words[i], `.,;:)`)
	}
	var err error
	for n := least; n <= most; n++ {
		if err = cmd.ValidateArgs(slices.Repeat([]string{"a"}, n)); err == nil {
			return ""
		}
	}
	return err.Error()
}

func flagOf(cmd *cobra.Command, name string) *pflag.Flag {
	if len(name) > 1 {
		return cmd.Flag(name)
	}
	return cmp.Or(cmd.LocalFlags().ShorthandLookup(name), cmd.InheritedFlags().ShorthandLookup(name))
}
