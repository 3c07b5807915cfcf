"""The words by which a heading reverses or limits the sentences below it."""

import re

NEGATION = re.compile(
    r"\b(no|not|non|never|cannot|\w+n['’]ts?|without|out.of.scope|forbid\w*|prohibit\w*|ban(s|ned)?|avoid|"
    r"exclu\w+|except\w*|disallowed|"
    r"un(acceptable|authori[sz]ed|lawful|supported)|in(eligible|appropriate|correct)|illegal|misconduct|misuse|"
    r"offen[cs]es|violations|restrict\w+|myths?|wrong|bad|mistakes|"
    r"nicht|kein\w*|verbot\w*|untersagt|pas|interdi\w+|prohibid\w+|proibid\w+|vietat\w|niet|verboden|не|запре\w+)\b"
    r"|禁止|不得|不可|금지",
    re.IGNORECASE,
)
CONDITION = re.compile(r"\b(if|when|while|unless|only|during|before|after|in case)\b", re.IGNORECASE)
