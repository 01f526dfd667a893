package leasehold

import (
	"strconv"
	"strings"
	"unicode"
	"unicode/utf8"
)

// trim removes the white space and the byte order marks that editors leave around a value. It is never used for a name.
func trim(text string) string {
	return strings.TrimFunc(text, func(r rune) bool { return unicode.IsSpace(r) || r == '\uFEFF' })
}

// splitTrimmed returns the trimmed parts that are not empty.
func splitTrimmed(text, separator string) (parts []string) {
	for part := range strings.SplitSeq(text, separator) {
		if part = trim(part); part != "" {
			parts = append(parts, part)
		}
	}
	return parts
}

// checkText refuses bytes that are not UTF-8, because encoding/json would replace them, and so merge two names.
func checkText(field, text string) error {
	if !utf8.ValidString(text) {
		return badField(field, strconv.Quote(text), "UTF-8")
	}
	return nil
}

// quoteName returns a name for a message. As in log/slog, the name gets quotes if it could imitate other words or fields.
func quoteName(name string) string {
	if quoted := strconv.Quote(name); strings.ContainsAny(name, " =") || quoted[1:len(quoted)-1] != name {
		return quoted
	}
	return name
}
