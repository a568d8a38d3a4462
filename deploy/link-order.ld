SECTIONS { .text.gateway : { *(
.text.unlikely.*
) } } INSERT BEFORE .text;
